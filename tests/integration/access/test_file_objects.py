"""Async, blocking and fsspec files give the same results and errors as Python's own files."""

import errno
import inspect
import io
import os
import pickle
from random import Random

import fsspec
import pytest

import dfs.blocking
from dfs.client import fileio
from dfs.errors import FsError
from dfs.fsspec import file as fsspec_file
from dfs.fsspec import pool
from tests.support.clusters.localcluster import LocalCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = LocalCluster(tmp_path_factory.mktemp("files"), nodes=1)
    try:
        cluster.init().up()
        cluster.dfs("volume", "create", "data")
        yield cluster
        pool.pool_thread().close()
    finally:
        cluster.destroy()


@pytest.fixture(scope="module")
def volume(cluster):
    with dfs.blocking.open_volume(cluster.dir, "data") as volume:
        yield volume


class AwaitedFile:
    """Calls the methods of an async `File`, and adds no behaviour of its own."""

    def __init__(self, volume, path, mode):
        self.run = volume._thread.run
        self.file = self.run(volume._inner.open_file, path, mode)

    def __getattr__(self, name):
        method = getattr(self.file, name)
        return (lambda *a: self.run(method, *a)) if inspect.iscoroutinefunction(method) else method


@pytest.fixture(params=["async", "blocking", "fsspec"])
def opener(request, cluster, volume, monkeypatch):
    monkeypatch.setattr(fileio, "LINE_BLOCK", 8)
    monkeypatch.setattr(fsspec_file, "BUFFER", 16)
    fs = fsspec.filesystem("dfs", cluster=cluster.dir)
    volume.mkdir("d")
    yield {
        "async": lambda path, mode: AwaitedFile(volume, path, mode),
        "blocking": volume.open,
        "fsspec": lambda path, mode: fs.open(f"data/{path}", mode),
    }[request.param]
    volume.remove("d", recursive=True)


def random_call(random):
    size = random.choice([0, 1, 3, 15, 16, 40])
    return random.choice(
        [
            ("read", size),
            ("read", random.choice([None, -1, 1.5])),
            ("readinto", size),
            ("readline", random.choice([None, -1, size + 1])),
            ("readlines",),
            ("write", bytes(random.choices(b"abc\n", k=size))),
            ("write", random.choice([b"z", "text"])),
            ("writelines", [b"x\n", b"y"]),
            ("seek", random.randrange(-60, 40), random.randrange(3)),
            ("seek", random.choice([size, -1, 1.5])),
            ("truncate", random.choice([None, -1, size, 70, 1.5])),
            ("flush",),
        ]
    )


def outcome(file, name, *args):
    try:
        if name == "readinto":
            return file.readinto(buffer := bytearray(*args)), buffer
        return getattr(file, name)(*args)
    except (OSError, ValueError, TypeError) as e:
        kinds = io.UnsupportedOperation, ValueError, TypeError
        return next((kind for kind in kinds if isinstance(e, kind)), None) or (OSError, e.errno)


@pytest.mark.parametrize("mode", ["rb", "br", "rb+", "wb", "w+b", "xb", "xb+", "ab", "a+b"])
def test_random_operations_match_a_local_file(opener, volume, tmp_path, mode):
    random, path = Random(mode), tmp_path / "f"
    if "x" not in mode:
        path.write_bytes(b"one line\nand a longer second line\nend")
        volume.write_bytes("d/f", path.read_bytes())
    file = opener("d/f", mode)
    with open(path, mode, buffering=0) as local:
        if mode == "a+b":  # The initial position differs, as the manual says.
            assert file.seek(0) == local.seek(0)
        for step in range(200):
            assert file.tell() == local.tell(), step
            if hasattr(file, (call := random_call(random))[0]):
                assert outcome(file, *call) == outcome(local, *call), (step, call)
    file.close()
    for call in ("read", 0), ("write", b""), ("seek", 0), ("truncate", 0), ("flush",), ("close",):
        assert outcome(file, *call) == outcome(local, *call), call
    assert volume.read_bytes("d/f") == path.read_bytes()


def test_wrong_mode_error_is_also_an_fs_error_and_can_be_pickled(opener, volume):
    volume.write_bytes("d/f", b"data")
    file = opener("d/f", "rb")
    with pytest.raises(FsError, match="not open for writing") as raised:
        file.truncate()
    assert pickle.loads(pickle.dumps(raised.value)).errno == errno.EBADF
    with pytest.raises(ValueError, match="whence"):
        file.seek(0, 7)
    file.close()


def test_writing_follows_symbolic_links(opener, volume):
    for link, target in ("d/link", "../d/next"), ("d/next", "/d/f"), ("d/loop", "loop"):
        volume.symlink(link, target)
    with pytest.raises(FileExistsError):
        opener("d/link", "xb")
    for mode in "wb", "ab":
        file = opener("d/link", mode)
        file.write(mode.encode())
        file.close()
    assert volume.read_bytes("d/f") == b"wbab"
    with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
        opener("d/loop", "wb")


def test_text_instead_of_bytes_leaves_the_file_unchanged(cluster, volume):
    volume.write_bytes("kept", b"data")
    with pytest.raises(TypeError):
        volume.write_bytes("kept", "text")
    with pytest.raises(TypeError):
        fsspec.filesystem("dfs", cluster=cluster.dir).pipe("data/kept", "text")
    assert volume.read_bytes("kept") == b"data"
