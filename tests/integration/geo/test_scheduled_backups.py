"""`dfs backup` with real processes: seoul backs up to directories and MinIO, and busan restores."""

import os
import socket
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
import trio

from dfs.client.backup.bucket_streams import BucketStream
from dfs.client.backup.s3 import BucketStore
from dfs.client.registry import open_volume_by_name
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.errors import AlreadyExists, ConfigError, Forbidden, Unreachable
from tests.support.clusters.geoclusters import linked
from tests.support.services.objectstores import BUCKET, check_store_contract, minio
from tests.support.services.s3gateway import REGION, GatewayProcess, add_user
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full
KILLER = Path(__file__).parents[2] / "support/workloads/killedbackup.py"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with minio(tmp_path_factory.mktemp("minio")) as variables:
        yield variables


@pytest.fixture
def s3(server, seoul, busan, monkeypatch):
    """The URL of the bucket.  The commands and this process have only the server's settings."""
    for env in (os.environ, seoul.env, busan.env):
        for name in [name for name in env if name.startswith("AWS_")]:
            monkeypatch.delitem(env, name)
        for name, value in server.items():
            monkeypatch.setitem(env, name, value)
    return f"s3://{BUCKET}"


def root_of(site, volume):
    async def ask(cluster):
        info = await open_volume_by_name(cluster, volume)
        return (await force_checkpoint(cluster, info.volume_id)).root.hex()

    return site.ask(ask)


def test_a_check_that_finds_damage_fails_the_policy_and_ends_the_chain(busan, tmp_path):
    busan.dfs("volume", "create", "decayed")
    busan.dfs("backup", "add", "decayed", "--to", tmp_path)
    busan.dfs("backup", "run", "decayed")
    (part,) = tmp_path.glob("decayed/data/*/*.dfs")
    part.write_bytes(part.read_bytes()[::-1])
    assert "begin a new chain" in busan.refused("backup", "check", "decayed")
    assert "BACKUP_FAILED" in busan.dfs("health", check=False).stdout
    assert [run["result"] for run in busan.json("backup", "run", "decayed")] == ["full"]
    assert [bool(b["problem"]) for b in busan.json("backup", "list", "decayed")] == [True, False]
    assert "newest chain does not depend" in busan.refused("backup", "check", "decayed")
    busan.dfs("backup", "remove", "decayed")


def test_a_backup_that_is_killed_at_any_step_restores_after_the_next_run(seoul, busan, tmp_path):
    names, files = [f"p{number}" for number in range(24)], {"old": Random(1).randbytes(50_000)}
    seoul.dfs("volume", "create", "killed")
    seoul.write("killed", files)
    for name in names:
        options = ("--name", name, "--keep", 2, "--full-every", 2)
        seoul.dfs("backup", "add", "killed", "--to", tmp_path, *options)
    for _ in range(2):  # The next run is incremental, and expires the first chain.
        seoul.dfs("backup", "run", "--full", *names, timeout=600)
    new = {f"new{seed}": Random(seed).randbytes(50_000) for seed in (2, 3)}  # one part each
    seoul.write("killed", new)

    output = subprocess.check_output([sys.executable, KILLER], env=seoul.env, text=True)
    *steps, survivor = output.splitlines()
    assert {*steps} == {"record", "create", "keep_only", "put", "delete", "_next_part", "partial"}
    assert "expired 1 backup" in survivor
    assert not any(b["problem"] for b in busan.json("backup", "list", "--from", tmp_path))
    names = names[: len(steps)]
    waiting, outcomes = set(names), []

    def all_have_run():  # The locks of the killed runners end with their sessions.
        runs = seoul.json("backup", "run", "--now", *waiting, check=False, timeout=600)
        outcomes.extend(run for run in runs if run["result"] != "busy")
        waiting.difference_update(run["policy"] for run in outcomes)
        return not waiting

    wait_until(all_have_run, 600)
    assert [run for run in outcomes if run["error"] or run["warnings"]] == []
    resumed = {run["policy"]: run["name"] for run in outcomes if run["resumed"]}
    assert resumed
    root = root_of(seoul, "killed")
    for name in names:
        at = ("--at", resumed[name]) if name in resumed else ()
        busan.dfs("backup", "restore", name, name, "--from", tmp_path, *at)
        assert root_of(busan, name) == root
    assert busan.read(names[0]) == files | new
    listed = busan.json("backup", "list", "--from", tmp_path)
    stored = set(tmp_path.glob("*/data/*/*"))
    spares = {path.with_suffix(".spare") for path in stored if path.suffix == ".dfs"}
    on_disk = sum(path.stat().st_size for path in stored - spares)
    assert on_disk == sum(backup["bytes_stored"] for backup in listed)
    assert len(seoul.json("snapshot", "list", "killed")) == 24


def test_an_encrypted_volume_goes_through_s3_to_another_cluster(seoul, busan, s3, tmp_path):
    identity, target = tmp_path / "identity", f"{s3}/some/prefix"
    subprocess.run(["age-keygen", "-o", identity], check=True, capture_output=True)
    recipient = subprocess.check_output(["age-keygen", "-y", identity], text=True)
    (tmp_path / "key").write_text("the key of the volume")
    keyed = {"variables": {"DFS_KEY_FILE": f"{tmp_path}/key"}}
    seoul.dfs("volume", "create", "vault", "--encrypt", **keyed)
    add = ("backup", "add", "vault", "--to", target, "--encrypt-to", recipient, "--keep", 2)
    seoul.dfs(*add)
    for _ in range(2):
        seoul.dfs("backup", "run", "--full", "vault")
    seoul.dfs("put", "-", "vault:/note", input="confidential", **keyed)
    (run,) = seoul.json("backup", "run", "--now", "vault")
    assert (run["result"], len(run["expired"])) == ("incremental", 1)
    assert len(busan.json("backup", "list", "--from", target)) == 2
    assert busan.dfs("backup", "check", "vault", "--from", target).stdout.count("verified") == 2
    restore = ("backup", "restore", "vault", "vault", "--from", target)
    assert recipient.strip() in busan.refused(*restore)
    busan.dfs(*restore, "--identity", identity)
    assert root_of(busan, "vault") == run["root"]
    assert busan.dfs("cat", "vault:/note", **keyed).stdout == "confidential"

    assert "of another cluster" in busan.refused(*add)
    busan.dfs(*add, "--adopt")
    assert busan.json("backup", "run")[0]["result"] == "full"
    assert "of another cluster" in seoul.refused("backup", "run", "--now", "vault")
    assert {p["name"]: p["state"] for p in seoul.json("backup", "list")}["vault"] == "failed"


def test_send_resumes_in_a_bucket_and_receive_reads_it(seoul, busan, s3):
    files = {f"f{number}": b"%d" % number for number in range(300)}
    seoul.dfs("volume", "create", "sent")
    seoul.write("sent", files)
    seoul.dfs("snapshot", "create", "sent", "one")
    send = ("send", "sent", "--snapshot", "one", "--part-size", "1K", "-o", f"{s3}/sent/")
    whole = seoul.json(*send)
    assert "holds a complete stream" in seoul.refused(*send)

    async def late_sender():  # which found the prefix empty
        async with BucketStream(f"{s3}/sent").appending(1) as sink:
            await sink.write([b"other"])

    with pytest.raises(AlreadyExists):
        trio.run(late_sender)
    store = BucketStore(s3)
    trio.run(store.delete, "sent", [max(trio.run(store.list, "sent").objects)])
    assert "is missing" in busan.refused("receive", "sent", "-i", f"{s3}/sent")
    assert busan.json("receive", "--token", "sent")["token"].startswith(whole["root"])
    assert 0 < seoul.json(*send)["items"] < whole["items"]
    assert busan.json("receive", "--check", "-i", f"{s3}/sent") == whole
    busan.dfs("receive", "sent", "-i", f"{s3}/sent")
    assert busan.read("sent") == files
    assert "holds no stream" in busan.refused("receive", "--check", "-i", f"{s3}/nothing")


@pytest.mark.realtime
async def test_the_bucket_store_and_its_errors(s3, monkeypatch):
    await check_store_contract(BucketStore(f"{s3}/contract"))
    with pytest.raises(ConfigError, match="has no such bucket"):
        await BucketStore("s3://absent").list("a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "mistyped")
    with pytest.raises(Forbidden, match="SignatureDoesNotMatch"):
        await BucketStore(s3).put("a", b"")
    monkeypatch.setattr("dfs.client.backup.s3.RETRIES", 0)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(Unreachable, match="check the network"):
            await BucketStore(s3).get("a")
        monkeypatch.setenv("AWS_TOKEN", "line\nbreak")  # obstore panics
        with pytest.raises(ConfigError, match="the request is invalid"):
            await BucketStore(s3).get("a")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["mirror", "site"])
def test_a_linked_volume_restores_as_an_ordinary_one(seoul, busan, tmp_path, kind):
    with linked(kind, seoul, busan, {"a": b"1"}) as volume:
        busan.dfs("backup", "add", volume, "--to", tmp_path)
        busan.dfs("backup", "run", volume)
        seoul.write(volume, {"b": b"2"})
        seoul.wait(kind, volume)
        assert busan.json("backup", "run", "--now", volume)[0]["result"] == "incremental"
    seoul.dfs("backup", "restore", volume, kind, "--from", tmp_path)
    seoul.write(kind, {"c": b"3"})
    assert seoul.read(kind) == {"a": b"1", "b": b"2", "c": b"3"}
    seoul.assert_sound(kind)


@pytest.mark.mount
def test_a_target_in_the_volume_itself_is_refused(seoul, busan, tmp_path, monkeypatch):
    for site, volume in ((seoul, "own"), (seoul, "neighbor"), (busan, "own")):
        site.dfs("volume", "create", volume)
    target = tmp_path / "target"
    target.mkdir()
    seoul.dfs("backup", "add", "own", "--name", "moved", "--to", target)
    with seoul.mounted("own") as mount:
        assert "volume own itself" in seoul.refused("backup", "add", "own", "--to", mount)
        assert os.listdir(mount) == []
        assert "of this cluster" in seoul.dfs("backup", "add", "neighbor", "--to", mount).stderr
        assert busan.dfs("backup", "add", "own", "--to", mount).stderr == ""
        target.rename(tmp_path / "aside")
        target.symlink_to(mount)
        assert "itself" in seoul.json("backup", "run", "moved", check=False)[0]["error"]
    for site, policy in ((seoul, "moved"), (seoul, "neighbor"), (busan, "own")):
        site.dfs("backup", "remove", policy)
    key, secret = add_user(seoul, "archivist", "--admin")
    with GatewayProcess(seoul) as gateway:
        env = {name: value for name, value in seoul.env.items() if not name.startswith("AWS_")}
        env |= {"AWS_ENDPOINT_URL": gateway.url, "AWS_REGION": REGION}
        env |= {"AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": secret}
        monkeypatch.setattr(seoul, "env", env)
        assert "itself" in seoul.refused("backup", "add", "own", "--to", "s3://own/backups")


def test_send_refuses_an_empty_mirror_that_is_behind(seoul, busan, tmp_path):
    with linked("mirror", seoul, busan) as volume:
        busan.dfs("mirror", "pause", volume)
        assert "first copy" in busan.refused("send", volume, "-o", tmp_path / "stream")
        assert not (tmp_path / "stream").exists()
