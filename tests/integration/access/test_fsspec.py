"""`dfs://` URLs: fsspec's own suite, the libraries that use fsspec, and the life of a process."""

import errno
import io
import itertools
import json
import pickle
import random
import re
import subprocess
import sys
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest
import trio
from fsspec.tests import abstract
from manual.pages import ROOT

import dfs.blocking
from dfs.client import fileio
from dfs.client.paths import write_path
from dfs.client.transfer import remote
from dfs.client.volume import Volume
from dfs.errors import DfsError, Forbidden, FsError, InvalidArgument, Unreachable
from dfs.fsspec import file as fsspec_file
from dfs.fsspec import pool
from tests.support.clusters.localcluster import LocalCluster
from tests.support.waiting import wait_until

numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    c = LocalCluster(tmp_path_factory.mktemp("fsspec"), nodes=1)
    try:
        c.init().up()
        c.dfs("volume", "create", "data")
        yield c
        pool.pool_thread().close()
    finally:
        c.destroy()


@pytest.fixture
def fs(cluster):
    return fsspec.filesystem("dfs", cluster=cluster.dir)


@pytest.fixture
def top(fs):
    fs.mkdir(path := f"data/test{next(numbers)}")
    return path


def run_program(cluster, tmp_path, code):
    (script := tmp_path / "program.py").write_text(code)
    done = subprocess.run(
        [sys.executable, script], env=cluster.env, capture_output=True, text=True, timeout=400
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.full
class TestAbstractSuite(
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractPutTests,
    abstract.AbstractPipeTests,
    abstract.AbstractOpenTests,
    abstract.AbstractFixtures,
):
    @pytest.fixture
    def fs(self, cluster):
        return fsspec.filesystem("dfs", cluster=cluster.dir)

    @pytest.fixture
    def fs_path(self, top):
        return top

    @pytest.fixture
    def local_fs(self):  # pytest deprecates the form in which the suite declares this fixture
        return fsspec.filesystem("file", auto_mkdir=True)


def compare_with_local(file, local):
    rng = random.Random(1)
    for _ in range(600):
        size = rng.choice([0, 1, 5, 15, 16, 40])
        name, *args = rng.choice([
            ("write", bytes(rng.choices(b"abcdefghi\n", k=size))), ("write", b"x\n"), ("read", size),
            ("readline",), ("readline", size), ("seek", rng.randrange(100)), ("seek", size),
            ("seek", 2, 1), rng.choice([("truncate", 90), ("read",), ("seek", 0, 2), ("readlines",)]),
        ])  # fmt: skip
        assert getattr(file, name)(*args) == getattr(local, name)(*args), (name, args)
        assert file.tell() == local.tell()


def test_files_behave_like_local_ones(cluster, fs, tmp_path, monkeypatch):
    monkeypatch.setattr(fileio, "LINE_BLOCK", 8)
    monkeypatch.setattr(fsspec_file, "BUFFER", 16)
    with dfs.blocking.open_volume(cluster.dir, "data") as volume:
        for opener, path in (volume.open, "model"), (fs.open, "data/model"):
            with opener(path, "w+b") as file, open(tmp_path / "f", "w+b", buffering=0) as local:
                compare_with_local(file, local)
            assert fs.cat("data/model") == (tmp_path / "f").read_bytes()
            with pytest.raises(ValueError, match="closed file"):
                file.write(b"x")


def test_blocking_files_work_with_the_standard_library(cluster, fs):
    with dfs.blocking.open_volume(cluster.dir, "data") as volume:
        for line in "ä\n", "ö\n":
            with io.TextIOWrapper(volume.open("text", "ab"), "utf-16") as text:
                text.write(line)
        with (
            volume.open("text") as file,
            file.locked(shared=True),
            io.TextIOWrapper(file, "utf-16") as text,
        ):
            assert list(text) == ["ä\n", "ö\n"]
        with volume.open("a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
            archive.writestr("member", "content")
        with volume.open("a.zip") as file:
            assert volume.copy_in(file, "b.zip") == file.size()
        with io.BufferedReader(volume.open("b.zip")) as file, zipfile.ZipFile(file) as archive:
            assert archive.read("member") == b"content"
        volume.write_bytes("lines", b"1\n2\n")
        left_open = volume.open("lines", "r+b")
        assert left_open.readline() == b"1\n"
        fs.pipe("data/lines", b"3\n4\n")
        with left_open.locked():
            assert left_open.readline() == b"4\n"
        left_open.write(b"5\n")
    assert left_open.closed
    assert fs.cat("data/lines") == b"3\n4\n5\n"


def test_ranges_appends_keys_and_pickling_work(fs, top):
    fs.pipe(path := f"{top}/new/f", b"01234")
    key = fs.ukey(path)
    with fs.open(path, "ab") as file:
        assert file.tell() == 5
        file.write(b"56")
    assert fs.ukey(path) != key
    for start, end in (2, 4), (-3, None), (1, -1), (5, 2), (9, 99):
        assert fs.cat_file(path, start, end) == b"0123456"[start:end]
    with fs.open(path) as file:
        file.read(2)
        with pickle.loads(pickle.dumps(file)) as twin:
            assert (twin.read(), twin.size) == (b"23456", 7)
    for cache in "simplecache", "filecache":
        with fsspec.open(f"{cache}::dfs://{path}", dfs=fs.storage_options) as file:
            assert file.read() == b"0123456"


def test_moves_and_removals_lose_nothing_else(cluster, fs):
    cluster.dfs("volume", "create", "other")
    fs.pipe({"data/keep/f": b"kept", "data/t/a1": b"1", "data/t/a[1]": b"2", "data/t/d/e/f": b"3"})
    with dfs.blocking.open_volume(cluster.dir, "data") as volume:
        volume.symlink("t/link", "/keep")
    fs.rm("data/t/a[1]")
    fs.mv("data/t/a*", "data/t/")
    with pytest.raises(ValueError, match="the same name"):
        fs.mv(["data/keep/f", "data/t/d/e/f"], "data/t")
    inode = fs.info("data/t")["ino"]
    fs.mv("data/t", "data/u")
    assert fs.info("data/u")["ino"] == inode
    fs.mv("data/u", "other")
    assert not fs.exists("data/u")
    assert fs.find("other") == ["other/u/a1", "other/u/d/e/f", "other/u/link"]
    fs.rm("other/u", recursive=True, maxdepth=1)
    with pytest.raises(PermissionError, match="dfs volume delete"):
        fs.rm("other", recursive=True)
    assert fs.cat(fs.find("other")) == {"other/u/d/e/f": b"3"}
    assert fs.cat("data/keep/f") == b"kept"


def test_a_move_into_a_directory_with_a_quota_copies_what_fits(cluster, fs):
    cluster.dfs("volume", "create", "teams")
    cluster.dfs("mkdir", "teams:/red")
    cluster.dfs("quota", "set", "teams:/red", "--bytes", "10")
    fs.pipe({"teams/d/small": b"1", "teams/large": bytes(10)})
    fs.mv("teams/d", "teams/red")
    with pytest.raises(OSError, match="quota of a directory"):
        fs.mv("teams/large", "teams/red")
    assert fs.cat(fs.find("teams")) == {"teams/red/d/small": b"1", "teams/large": bytes(10)}


def test_an_existing_path_is_not_a_pattern(fs, top, tmp_path):
    fs.pipe({f"{top}/a/f": b"other", f"{top}/[a]/f": b"meant"})
    assert fs.cat(f"{top}/[a]/f") == b"meant"
    for copy, to in (fs.copy, top), (fs.get, tmp_path):
        copy(f"{top}/[a]/f", f"{to}/file")
        for _ in range(2):
            copy(f"{top}/[a]", f"{to}/tree", recursive=True)
    for name in "file", "tree/f", "tree/[a]/f":
        assert fs.cat_file(f"{top}/{name}") == (tmp_path / name).read_bytes() == b"meant"
    fs.mv([f"{top}/[a]"], f"{top}/moved")
    assert fs.cat(f"{top}/[a]/f") == {f"{top}/a/f": b"other"}


@pytest.mark.full
def test_transfers_between_volumes_lose_no_concurrent_write(cluster, fs, top, monkeypatch):
    cluster.dfs("volume", "create", "far")
    fs.pipe({f"{top}/a": b"1", f"{top}/b": b"1"})
    fs.chmod(f"{top}/a", 0o600)
    with pytest.raises(FileNotFoundError, match="no volume"):
        fs.copy(top, "misspelled/d", recursive=True)
    read, last = remote.VolumeContent.read, fs.info(f"{top}/b")["ino"]
    for name, code in ("a", errno.EBUSY), ("b", errno.EBUSY), ("new", errno.ENOTEMPTY):

        async def read_and_write(content, *args, name=name):
            data = await read(content, *args)
            if content.ino == last:
                await write_path(content.fs, f"{top}/{name}".removeprefix("data").encode(), b"2")
            return data

        monkeypatch.setattr(remote.VolumeContent, "read", read_and_write)
        with pytest.raises(OSError, match=top) as raised:
            fs.mv(top, f"far/{name}")
        assert (raised.value.errno, fs.cat(f"{top}/{name}")) == (code, b"2")
    assert fs.find("far/b") == ["far/b/a"]
    assert fs.info("far/new/a")["mode"] & 0o777 == 0o600
    with pytest.raises(OSError, match="not empty"):
        fs.mv([top], ["far/new"])


def test_a_transaction_publishes_or_discards(fs, top):
    fs.pipe(path := f"{top}/f", b"old")
    with fs.transaction:
        fs.pipe(path, b"new")
        assert fs.cat(path) == b"old"
    with pytest.raises(ZeroDivisionError), fs.transaction:
        fs.open(path, "wb").write(b"partial") / 0
    assert fs.cat(f"{top}/*") == {path: b"new"}


def test_one_of_several_threads_creates_a_file(fs, top):
    with ThreadPoolExecutor(8) as threads:
        calls = [threads.submit(fs.pipe_file, f"{top}/a/b", b"x", "create") for _ in range(8)]
    assert sum(isinstance(call.exception(), FileExistsError) for call in calls) == 7


def test_failures_do_not_look_like_missing_files(fs, tmp_path, monkeypatch):
    assert not fs.exists("nowhere/f")
    with pytest.raises(FileNotFoundError, match=r"^dfs://data/no/f: No such file"):
        fs.open("data/no/f")
    with pytest.raises(TypeError, match="unknown dfs option 'snapshot'"):
        fsspec.filesystem("dfs", **fs.storage_options, snapshot="x")
    with pytest.raises(InvalidArgument, match="nor a snapshot"):
        fsspec.filesystem("dfs", **fs.storage_options, at="no-such-snapshot").exists("data")
    with pytest.raises(Unreachable):
        fsspec.filesystem("dfs", cluster=LocalCluster(tmp_path, nodes=1).init().dir).isfile(
            "data/f"
        )

    def fail(*_):
        raise FsError("no quorum", errno.EIO)

    monkeypatch.setattr(Volume, "scandir", fail)
    with pytest.raises(OSError, match="no quorum"):
        fs.glob("data/*")


def test_an_open_file_keeps_an_idle_volume_open(fs, top, monkeypatch):
    pool.pool_thread().close()
    monkeypatch.setattr(pool, "IDLE_SECONDS", 0)
    with fs.open(f"{top}/f", "wb") as file:
        assert fs.exists(file.path)
        file.write(b"data")
    wait_until(lambda: not pool.pool_thread().value._entries, 60, interval=0.05)
    assert fs.cat(file.path) == b"data"


def test_a_file_that_is_collected_in_the_background_thread_is_committed(fs, top):
    files = [fs.open(f"{top}/f", "w")]
    files[0].write("text")

    async def drop():
        files.clear()

    pool.pool_thread().run(drop)
    wait_until(lambda: fs.cat(f"{top}/f") == b"text", 60, interval=0.05)


@pytest.mark.full
def test_snapshots_and_read_only_users_cannot_write(cluster, fs, top, tmp_path):
    fs.pipe(path := f"{top}/f", b"old")
    cluster.dfs("snapshot", "create", "data", "first")
    fs.pipe(path, b"new")
    then = pickle.loads(pickle.dumps(fsspec.filesystem("dfs", cluster=cluster.dir, at="first")))
    assert then.cat(path) == b"old"
    with pytest.raises(OSError, match="read-only"):
        then.rm(path)
    cluster.dfs("user", "add", "reader", "--grant", "data:ro", cwd=tmp_path)
    reader = fsspec.filesystem("dfs", cluster=tmp_path / "reader.dfs")
    assert reader.ls("", detail=False) == ["data"]
    with pytest.raises(PermissionError):
        reader.pipe(path, b"refused")
    assert reader.cat(path) == b"new"


@pytest.mark.full
def test_an_encrypted_volume_needs_its_key(cluster, fs, tmp_path, monkeypatch):
    (key := tmp_path / "key").touch(0o600)
    key.write_text(random.Random(1).randbytes(32).hex())
    monkeypatch.setitem(cluster.env, "DFS_KEY_FILE", str(key))
    cluster.dfs("volume", "create", "--encrypt", "vault")
    with pytest.raises(DfsError, match="DFS_KEY_FILE"):
        fs.exists("vault/f")
    monkeypatch.setenv("DFS_KEY_FILE", str(key))
    fs.pipe("vault/f", b"secret")
    fs.copy("vault/f", "vault/g")
    assert cluster.dfs("cat", "vault:/g").stdout == "secret"
    with pytest.raises(Forbidden, match="not encrypted"):
        fsspec.filesystem("dfs", cluster=cluster.dir, require_encryption=True).ls("data")


@pytest.mark.full
def test_a_file_system_stays_usable_after_its_volume_is_rolled_back_or_recreated(cluster, fs):
    cluster.dfs("volume", "create", "brief")
    fs.pipe("brief/f", b"1")
    cluster.dfs("snapshot", "create", "brief", "one")
    fs.pipe("brief/f", b"2")
    cluster.dfs("snapshot", "rollback", "brief", "one", "--force")
    fs.copy("brief/f", "brief/g")
    assert fs.cat("brief/g") == b"1"
    cluster.dfs("volume", "delete", "brief", "--yes", "--force")
    cluster.dfs("volume", "create", "brief")
    assert fs.ls("brief") == []


FORK_AND_EXIT = """
import multiprocessing, warnings
import fsspec, dfs.blocking

warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
fs = fsspec.filesystem("dfs")
unclosed = fs.open("data/exit/parent", "ab")
unclosed.write(b"once")

def work():
    global kept
    unclosed.close()
    kept = fs.open("data/exit/child", "wb")
    kept.write(b"child")

child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
block = dfs.blocking.open_volume(None, "data")
volume = block.__enter__()
listing = volume.scandir()
next(listing)
file = volume.open("exit/blocking", "wb")
file.write(fs.cat("data/exit/child"))
"""


@pytest.mark.full
def test_an_evicted_process_does_not_open_the_volume_again(cluster, fs):
    cluster.dfs("volume", "create", "evicted")
    fs.pipe("evicted/f", b"1")
    clients = json.loads(cluster.dfs("client", "list", "evicted", "--json").stdout)
    (client,) = {each["id"] for each in clients}
    cluster.dfs("client", "evict", client)
    for _ in range(3):
        with pytest.raises(OSError, match="has evicted this client"):
            fs.pipe("evicted/f", b"2")


@pytest.mark.full
def test_forks_and_exits_commit_open_files_once_and_quietly(cluster, fs, tmp_path):
    run_program(cluster, tmp_path, FORK_AND_EXIT)
    assert list(fs.cat("data/exit/*").values()) == [b"child", b"child", b"once"]


TABLES = """
import dask, dask.dataframe as dd, fsspec, pandas as pd, pyarrow as pa, pyarrow.dataset as ds
import dfs.blocking
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pandas.testing import assert_frame_equal as same

if __name__ == "__main__":
    frame = pd.DataFrame({"n": range(50_000), "group": [n % 3 for n in range(50_000)]})
    frame.to_csv("dfs://data/tables/a.csv.gz", index=False)
    same(pd.read_csv("dfs://data/tables/a.csv.gz"), frame)
    frame.to_parquet("dfs://data/tables/a.parquet")
    same(pd.read_parquet("dfs://data/tables/a.parquet"), frame)
    with dfs.blocking.open_volume(None, "data") as volume:
        for write, read in (frame.to_csv, pd.read_csv), (frame.to_parquet, pd.read_parquet):
            with volume.open("tables/b", "wb") as file:
                write(file, index=False)
            with volume.open("tables/b") as file:
                same(read(file), frame)

    table = pa.Table.from_pandas(frame)
    groups = ds.partitioning(pa.schema([("group", pa.int64())]))
    options = {"filesystem": fsspec.filesystem("dfs"), "format": "parquet", "partitioning": groups}
    ds.write_dataset(table, "data/tables/arrow", **options)
    same(ds.dataset("data/tables/arrow", **options).to_table().sort_by("n").to_pandas(), frame)

    with ProcessPoolExecutor(2, get_context("spawn")) as workers:
        dask.config.set(scheduler="processes", pool=workers, chunksize=1)
        parts = dd.from_pandas(frame, npartitions=6)
        parts.to_parquet("dfs://data/tables/dask")
        same(dd.read_parquet("dfs://data/tables/dask").compute(), frame)
        parts.to_csv("dfs://data/tables/csv/*.csv", index=False)
        back = dd.read_csv("dfs://data/tables/csv/*.csv", blocksize=30_000).compute()
        same(back.reset_index(drop=True), frame)
"""


@pytest.mark.full
def test_pandas_pyarrow_and_dask_read_back_what_they_wrote(cluster, fs, tmp_path):
    run_program(cluster, tmp_path, TABLES)
    assert len(fs.ls("data/tables/dask")) == 6


@pytest.mark.full
def test_the_examples_of_the_manual_run(cluster, tmp_path):
    first, *rest = re.findall(
        r"```python\n(.*?)```", (ROOT / "docs/fsspec.md").read_text(), re.DOTALL
    )
    run_program(cluster, tmp_path, first)
    cluster.dfs("snapshot", "create", "data", "before-cleanup")
    assert "\n42\n" in run_program(cluster, tmp_path, "\n".join(rest))


@pytest.mark.slow
def test_a_write_that_failed_in_an_outage_does_not_overwrite_its_retry(cluster, top):
    fs = fsspec.filesystem("dfs", cluster=cluster.dir, timeout=4)
    file = fs.open(path := f"{top}/f", "wb")
    file.write(b"first attempt")
    cluster.kill("node1")
    try:
        for call in file.close, lambda: fs.exists(path):
            with pytest.raises(OSError, match="no quorum"):
                call()
    finally:
        cluster.up()
    fs.pipe(path, b"retry")
    pool.pool_thread().close()
    assert fs.cat(path) == b"retry"


@pytest.mark.full
def test_download_callback_runs_in_the_callers_thread_and_can_abort(fs, top, tmp_path, monkeypatch):
    seen = set()

    def note(*_):
        seen.add((threading.get_ident(), fs.cat(f"{top}/f")))

    fs.pipe(f"{top}/f", b"data")
    callback = fsspec.Callback(hooks={"note": note})
    fs.get_file(f"{top}/f", tmp_path / "f", callback)
    assert (seen, callback.value) == ({(threading.get_ident(), b"data")}, 4)
    monkeypatch.setattr(remote.VolumeContent, "read", lambda *_: trio.Event().wait())
    with pytest.raises(ZeroDivisionError):
        fs.get_file(f"{top}/f", tmp_path / "g", fsspec.Callback(hooks={"fail": lambda *_: 1 / 0}))
    assert [path.name for path in tmp_path.iterdir()] == ["f"]
