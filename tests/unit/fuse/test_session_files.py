"""A new mount finds the sessions of dead mounts."""

import os

import pytest

from dfs.fuse import session_files as module
from dfs.fuse.session_files import RETENTION_NS, SessionFiles, session_files

NOW = 10**18
A, B, C = (bytes([i]) * 16 for i in range(3))


@pytest.fixture
def start(tmp_path):
    """`start(volume)`: the lineage of a mount process, `die(it)`: its end."""
    return lambda volume="v", now=NOW: SessionFiles(tmp_path / "run", volume, now)


def die(process):
    """As the kernel ends it."""
    for _, file in process._dead:
        os.close(file)
    os.close(process._file)


def test_the_next_mount_names_the_sessions_of_dead_mounts(start, tmp_path):
    one, two, other = start(), start(), start("v-w")
    for process, nonce in ((one, A), (two, B), (other, C)):
        assert process.predecessors == ()
        process.before_open(nonce)
    die(one)
    die(other)
    third = start()
    assert third.predecessors == (A,)
    assert start().predecessors == ()  # another mount is recovering them
    die(third)  # before it had a session
    fourth = start()
    fourth.before_open(C)
    assert fourth.predecessors == (A,)
    fourth.after_open([()])
    assert fourth.predecessors == ()
    assert start().predecessors == ()
    die(two)
    die(fourth)
    assert set(start().predecessors) == {B, C}


def test_an_orderly_end_leaves_nothing(start, tmp_path):
    with start() as one:
        one.before_open(A)
    assert not any((tmp_path / "run").iterdir())
    one = start()
    one.before_open(A)
    one.__exit__(RuntimeError, RuntimeError(), None)
    assert start().predecessors == (A,)


def test_a_process_may_have_died_between_two_sessions(start):
    one = start()
    for i in range(40):
        one.before_open(bytes([i]) * 16)
    die(one)
    assert start().predecessors == tuple(bytes([i]) * 16 for i in range(36, 40))


def test_files_of_another_boot_are_left_alone_until_they_are_old(start, monkeypatch, tmp_path):
    one = start()
    one.before_open(A)
    die(one)
    other = tmp_path / "boot"
    other.write_text("another\n")
    monkeypatch.setattr(module, "_BOOT", other)
    (file,) = (tmp_path / "run").iterdir()
    os.utime(file, ns=(NOW, NOW))
    with start(now=NOW + RETENTION_NS) as two:
        assert two.predecessors == ()
        assert file.exists()
    with start(now=NOW + RETENTION_NS + 1) as two:
        assert two.predecessors == ()
        assert not file.exists()


@pytest.mark.parametrize("content", [b"", b"\xff\n", b"dfs-session 2 x\n00\n"])
def test_unreadable_files_are_skipped(start, tmp_path, content):
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "v@0.session").write_bytes(content)
    assert start().predecessors == ()


def test_a_mount_works_without_a_directory_for_session_files(tmp_path, caplog):
    (tmp_path / "file").touch()
    for directory in (None, str(tmp_path / "file" / "run")):
        with session_files(directory, "v") as nobody:
            assert nobody.predecessors == ()
            nobody.before_open(A)
    assert "wait for 15 s" in caplog.text
