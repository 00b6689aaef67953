"""The directory store, and the configuration of the S3 store.  Nothing here uses the network."""

import errno
import os
import shutil
import sys
import threading
from unittest.mock import Mock

import obstore.store
import pytest

from dfs.cli.runner import run
from dfs.client.backup import bucket_streams, environment, s3, stores
from dfs.client.backup.s3 import INSTANCE_CREDENTIALS, BucketStore
from dfs.client.backup.stores import DirectoryStore
from dfs.errors import ConfigError, DeadlineExceeded, DiskFull, NotFound, StoreFailed
from dfs.system import inputs, usertext
from dfs.testing.simulator.object_store import MemoryStore
from tests.support.services.objectstores import check_store_contract

pytestmark = pytest.mark.realtime


async def test_the_directory_and_its_fake_behave_alike(tmp_path):
    await check_store_contract(MemoryStore())
    await check_store_contract(DirectoryStore(tmp_path / "store"))
    assert (tmp_path / "store").stat().st_mode & 0o777 == 0o700


async def test_nothing_is_written_to_an_empty_mount_point(tmp_path):
    with pytest.raises(NotFound, match="is mounted"):
        await DirectoryStore(tmp_path / "policy").put("data/part", b"x")
    with pytest.raises(NotFound, match="is mounted"):
        await DirectoryStore(tmp_path / "target" / "policy").create()
    assert os.listdir(tmp_path) == []


async def test_a_full_disk_leaves_no_partial_file(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space")))
    with pytest.raises(DiskFull, match="part: No space; free space"):
        await DirectoryStore(tmp_path).put("part", b"x")
    assert os.listdir(tmp_path) == []


async def test_hanging_storage_is_abandoned(monkeypatch):
    monkeypatch.setattr(stores, "TIMEOUT", 0.01)
    released = threading.Event()
    with pytest.raises(DeadlineExceeded, match="the disk did not respond"):
        await stores.run_blocking("the disk", released.wait)
    released.set()


def test_no_s3_client_exists_without_keys_unless_the_role_is_requested(monkeypatch):
    monkeypatch.setattr("obstore.store.S3Store", client := Mock())
    for name in [name for name in os.environ if name.startswith(("AWS_", "DFS_S3_"))]:
        monkeypatch.delenv(name)
    with pytest.raises(ConfigError, match="needs credentials"):
        BucketStore("s3://bucket")
    monkeypatch.setenv(INSTANCE_CREDENTIALS, "1")
    for name, value in (
        ("AWS_ENDPOINT_URL", ""),  # An unset shell variable must not select Amazon.
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:99999"),
        ("AWS_REGION", "region\r"),
    ):
        monkeypatch.setenv(name, value)
        with pytest.raises(ConfigError, match=name):
            BucketStore("s3://bucket")
        monkeypatch.delenv(name)
    client.assert_not_called()
    BucketStore("s3://bucket")
    client.assert_called_once()
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(ConfigError, match="the extra `s3`"):
        BucketStore("s3://bucket")


def deliver(secret, version, **variables):
    """Replace the files of a mounted Secret, and delete the earlier ones, as kubelet does."""
    files = secret / f"..{version}"
    files.mkdir()
    for name, value in variables.items():
        (files / name).write_text(value)
    if (link := secret / "..data").exists():
        shutil.rmtree(link.resolve())
        link.unlink()
    link.symlink_to(files.name)


def test_each_command_uses_one_current_version_of_a_mounted_secret(monkeypatch, tmp_path):
    def keys_of_a_command(**own):
        monkeypatch.setattr(os, "environ", {environment.DIRECTORY: str(tmp_path), **own})
        BucketStore("s3://bucket")
        return [client.call_args.kwargs[name] for name in ("access_key_id", "secret_access_key")]

    def read_before_a_change(file, limit):
        text = file.read_text()
        if text.startswith("old"):
            deliver(tmp_path, 3, AWS_ACCESS_KEY_ID="new", AWS_SECRET_ACCESS_KEY="new-secret")
        return text

    monkeypatch.setattr("obstore.store.S3Store", client := Mock())
    deliver(tmp_path, 1)  # The Secret does not exist yet.
    with pytest.raises(ConfigError, match="needs credentials"):
        keys_of_a_command()
    deliver(tmp_path, 2, AWS_ACCESS_KEY_ID="old\r\n", AWS_SECRET_ACCESS_KEY="old-secret")
    assert keys_of_a_command() == ["old", "old-secret"]
    assert keys_of_a_command(AWS_ACCESS_KEY_ID="own") == ["own", "old-secret"]
    monkeypatch.setattr(usertext, "read_text", read_before_a_change)
    assert keys_of_a_command() == ["new", "new-secret"]
    with pytest.raises(ConfigError, match=environment.DIRECTORY):
        keys_of_a_command(DFS_BACKUP_ENV_DIR=str(tmp_path / "missing"))


def test_the_variables_of_a_secret_reach_the_options_of_every_command(
    tmp_path, monkeypatch, capsys
):
    deliver(tmp_path, 1, DFS_TIMEOUT="no-duration")
    monkeypatch.setattr(os, "environ", {environment.DIRECTORY: str(tmp_path)})
    assert run(["volume", "list"]) != 0
    assert "no-duration" in capsys.readouterr().err


@pytest.fixture
def bucket(monkeypatch):
    """Replace every bucket with one in memory, and limit objects to 1 KiB."""
    memory = obstore.store.MemoryStore()
    monkeypatch.setattr(obstore.store, "S3Store", Mock(return_value=memory))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setattr(inputs, "BACKUP_OBJECT", inputs.BACKUP_OBJECT._replace(size=1024))
    return memory


async def test_an_oversized_object_is_neither_read_nor_written(bucket, tmp_path):
    bucket.put("big", bytes(1025))
    (tmp_path / "big").write_bytes(bytes(1025))
    for store in (DirectoryStore(tmp_path), BucketStore("s3://bucket")):
        await store.put("fits", bytes(1024))
        assert await store.get("fits") == bytes(1024)
        with pytest.raises(StoreFailed, match="/big is larger than 1 KiB"):
            await store.get("big")
        with pytest.raises(StoreFailed, match="/new is larger than 1 KiB"):
            await store.put("new", bytes(1025))


async def test_a_device_in_a_target_is_not_read(tmp_path):
    (tmp_path / "part").symlink_to(os.devnull)
    with pytest.raises(StoreFailed, match="not a regular file"):
        await DirectoryStore(tmp_path).get("part")


async def test_an_oversized_part_of_a_stream_is_read_in_pieces(bucket, monkeypatch):
    for module in (s3, bucket_streams):
        monkeypatch.setattr(module, "PART_SIZE", 500)
    monkeypatch.setattr(bucket_streams, "read_parts", lambda fetch, _: fetch)
    bucket.put("000001.dfs", b"a" * 500 + b"b" * 500 + b"c" * 25)
    bucket.put("000002.dfs", b"d" * 600)
    fetch = bucket_streams.BucketStream("s3://bucket").reader()
    assert [await fetch() for _ in range(4)] == [b"a" * 500, b"b" * 500, b"c" * 25, b"d" * 600]
