"""Python programs use a cluster through `dfs.open_volume`, `dfs.connect` and their blocking twins."""

import errno
import io
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import dfs
import dfs.blocking
from dfs.errors import ConfigError, FsError, InvalidArgument, NoQuorum, Unreachable, VolumeNotFound
from tests.support.clusters.localcluster import LocalCluster

pytestmark = pytest.mark.realtime
ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    c = LocalCluster(tmp_path_factory.mktemp("python"))
    try:
        c.init().up()
        c.dfs("volume", "create", "photos")
        yield c
    finally:
        c.destroy()


@pytest.fixture
def file(cluster):
    return cluster.dir / "cluster.json"


@pytest.mark.parametrize(
    "page", ["README.md", pytest.param("docs/python.md", marks=pytest.mark.full)]
)
def test_documented_examples_run_unchanged(cluster, page):
    examples = re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    assert examples
    for code in examples:
        done = subprocess.run(
            [sys.executable, "-c", code],
            cwd=cluster.dir,
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert done.returncode == 0, done.stderr
    with dfs.blocking.open_volume(cluster.dir / "cluster.json", "photos") as photos:
        for name in photos.list():
            photos.remove(name, recursive=True)


async def test_the_async_api_writes_and_reads_files(file):
    async with dfs.open_volume(file, "photos") as photos:
        await photos.mkdir("2026/12", parents=True)
        await photos.mkdir("2026/12", parents=True)
        with pytest.raises(FsError) as caught:
            await photos.mkdir(b"2026")
        assert caught.value.errno == errno.EEXIST
        await photos.write_bytes(Path("2026/12/a.jpg"), b"x" * 9_000_000)
        async with photos.open("2026/12/a.jpg", "r+b") as picture:
            assert await picture.seek(-1, os.SEEK_END) == 8_999_999
            assert await picture.write(b"yz") == 2
            assert picture.tell() == await picture.size() == 9_000_001
            assert await picture.seek(8_999_998) == 8_999_998
            assert await picture.read() == b"xyz"
            await picture.sync()
        async with photos.open("log", "ab") as log:
            await log.write(b"one\n")
            await log.seek(0)
            await log.write(b"two\n")
        assert await photos.read_text("log") == "one\ntwo\n"
        with pytest.raises(FsError) as caught:
            async with photos.open("log", "xb"):
                pass
        assert caught.value.errno == errno.EEXIST
        with pytest.raises(InvalidArgument, match="unknown mode 'q'"):
            async with photos.open("log", "q"):
                pass
        await photos.symlink("newest", "2026/12/a.jpg")
        assert await photos.readlink("newest") == "2026/12/a.jpg"
        assert (await photos.stat("newest")).size == 9_000_001
        assert await photos.list() == ["2026", "log", "newest"]
        assert [p async for p, _ in photos.walk("2026")] == ["2026", "2026/12", "2026/12/a.jpg"]
        out = io.BytesIO()
        assert await photos.copy_out("log", out) == 8
        assert await photos.copy_in(io.BytesIO(out.getvalue()), "copy") == 8
        await photos.rename("copy", "log")
        assert not await photos.exists("copy")
    async with dfs.open_volume(file, "photos", mode="ro") as photos:
        assert await photos.read_bytes("log") == b"one\ntwo\n"
        with pytest.raises(FsError) as caught:
            await photos.remove("log")
        assert caught.value.errno == errno.EROFS
    async with dfs.open_volume(file, "photos") as photos:
        await photos.remove("log")
        await photos.remove("newest")
        await photos.remove("2026", recursive=True)
        assert await photos.list() == []


async def test_the_async_api_stores_and_reads_keys(file):
    async with dfs.connect(file) as keys:
        await keys.put(b"colour", b"blue")
        assert (await keys.get(b"colour")).value == b"blue"


def test_the_blocking_api_works_without_an_event_loop(file):
    with dfs.blocking.open_volume(file, "photos") as photos:
        photos.write_text("a", "ä")
        with photos.open("a", "ab") as a:
            a.write(b"!")
            assert a.size() == 3
        assert photos.read_text("a") == "ä!"
        assert [path for path, attr in photos.walk() if attr.is_file] == ["/a"]
        with pytest.raises(FsError, match="No such file"):
            photos.read_bytes("nothing")
        photos.remove("a")
    with pytest.raises(ConfigError, match="this object is closed"):
        photos.list()
    with dfs.blocking.connect(file) as keys:
        keys.put(b"b", b"1")
        assert keys.get(b"b").value == b"1"
        assert b"b" in {entry.key for entry in keys.scan()}
        keys.delete(b"b")


FORKING = """
import os, signal, sys
import trio
import dfs.blocking
from dfs.errors import ConfigError

def refused(call, *args):
    try:
        call(*args)
    except ConfigError as e:
        return "open it again in the child" in str(e)

data = os.urandom(200_000)  # large enough to need worker threads
with dfs.blocking.open_volume("cluster.json", "photos") as photos, dfs.blocking.connect("cluster.json") as keys:
    photos.write_bytes("before", data)
    with photos.open("parent", "wb") as file, file.locked():
        if not (child := os.fork()):
            signal.alarm(50)
            assert refused(photos.list) and refused(next, photos.walk())
            assert refused(file.write, b"x") and refused(keys.get, b"k")
            assert refused(trio.run, photos._inner.list) and refused(trio.run, keys._inner.get, b"k")
            with dfs.blocking.open_volume("cluster.json", "photos") as own:
                own.write_bytes("child", own.read_bytes("before")[::-1])
            sys.exit(7)  # leaves all of the parent's blocks
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        file.write(b"still open")
    assert photos.read_bytes("parent") == b"still open"
    assert photos.read_bytes("child") == data[::-1]
    for name in photos.list():
        photos.remove(name)
"""


@pytest.mark.full
def test_a_forked_child_gets_an_error_and_can_open_the_volume_itself(cluster):
    done = subprocess.run(
        [sys.executable, "-c", FORKING], cwd=cluster.dir, capture_output=True, text=True, timeout=90
    )
    assert done.returncode == 0, done.stderr


def test_errors_name_the_cause(file, tmp_path):
    with pytest.raises(VolumeNotFound, match="no volume is named 'films'"):
        dfs.blocking.open_volume(file, "films").__enter__()
    with pytest.raises(ConfigError, match="does not exist; create one"):
        dfs.blocking.connect(tmp_path / "cluster.json").__enter__()


@pytest.mark.full
def test_connection_errors_name_the_unresponsive_nodes(cluster, file):
    for node in cluster.nodes[1:]:
        cluster.kill(node)
    try:
        with pytest.raises(NoQuorum, match="node2, node3"):
            dfs.blocking.open_volume(file, "photos", timeout=1).__enter__()
        cluster.kill(cluster.nodes[0])
        with pytest.raises(Unreachable, match=r"start the daemons with .* `dfs cluster up`"):
            dfs.blocking.connect(file).__enter__()
    finally:
        cluster.up()


@pytest.mark.full
def test_a_blocking_watch_reports_changes_and_ends_on_ctrl_c(file):
    with dfs.blocking.open_volume(file, "photos") as photos:
        photos.mkdir("watched")
    code = f"""
import dfs.blocking
with dfs.blocking.open_volume({str(file)!r}, "photos", mode="ro") as photos:
    try:
        for event in photos.watch("watched"):
            print(event.what, event.path, flush=True)
    except KeyboardInterrupt:
        print(photos.list("watched"))
"""
    code = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)" + code
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen([sys.executable, "-c", code], **pipes) as process:
        try:
            assert process.stdout.readline() == "ready /watched\n"
            with dfs.blocking.open_volume(file, "photos") as photos:
                photos.mkdir("watched/new")
            assert process.stdout.readline() == "created /watched/new\n"
            process.send_signal(signal.SIGINT)
            assert process.communicate(timeout=120)[0] == "['new']\n"
        finally:
            process.kill()
