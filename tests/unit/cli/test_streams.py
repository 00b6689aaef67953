"""Targets of `dfs send`: files that are complete or absent, and directories of parts."""

import errno
import os
import pty
import subprocess
import sys
from dataclasses import replace

import pytest
from click.testing import CliRunner

from dfs.cli.commands import cli
from dfs.cli.replication.streams import BackupInput
from dfs.client.backup.format import Cut, PartEnd, StreamWriter
from dfs.client.backup.sinks import destination, part_path, stored
from dfs.client.backup.source import ResumeToken
from dfs.errors import Corrupt, InvalidArgument
from tests.unit.client.backup.stream_samples import CHUNK_ID, ENCODED, FIRST, GOLDEN, HEAD, SECOND

pytestmark = pytest.mark.realtime


async def write(name, part_size, *, until=3):
    """Write a stream of two parts, or its first pieces; the rest fails."""
    async with destination(name, part_size) as where:
        try:
            await write_into(where, until)
        finally:  # whether there are complete parts to resume from
            assert where.lasting == (where.path.is_dir() and until > 1)


async def write_into(where, until):
    one, two = StreamWriter(), StreamWriter()
    first = where.continued(HEAD)
    with where.opened() as sink:
        if first.part == 1:
            await sink.write(one.head(first))
            await sink.write(one.chunk(CHUNK_ID, b"".join(ENCODED)))
            await sink.write(one.items(FIRST))
            if until == 1:
                raise BrokenPipeError
            await sink.write(one.end(last=False))
            await sink.next_part(2)
        await sink.write(two.head(replace(HEAD, part=2, after=FIRST[-1][0])))
        if until == 2:
            raise BrokenPipeError
        await sink.write(two.items(SECOND))
        await sink.write(two.end(last=True))


async def kinds(path):
    with BackupInput(path) as stream:
        reader, found = stream.reader(), []
        while not (found and isinstance(found[-1], PartEnd) and found[-1].last):
            found.append(await reader.next())
    return [type(frame).__name__ for frame in found]


WHOLE = ["StreamHead", "StreamChunk", "tuple", "PartEnd", "StreamHead", "tuple", "PartEnd"]


async def test_a_file_has_its_name_once_it_is_complete(tmp_path):
    path = tmp_path / "stream"
    with pytest.raises(BrokenPipeError):
        await write(str(path), 0, until=2)
    assert [*tmp_path.iterdir()] == []
    await write(str(path), 0)
    assert [*tmp_path.iterdir()] == [path]
    assert await kinds(path) == WHOLE


async def test_only_its_owner_can_read_a_stream(tmp_path):
    (tmp_path / "interrupted").mkdir(0o700)
    old_umask = os.umask(0o022)
    try:
        (tmp_path / "replaced").touch()
        part_path(tmp_path / "interrupted", 1).touch()
        for name in ("new", "replaced", "parts/", "interrupted/"):
            await write(f"{tmp_path}/{name}", 1)
    finally:
        os.umask(old_umask)
    assert part_path(tmp_path / "parts", 2).exists()
    assert [path for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077] == []


async def test_a_stream_is_written_to_the_target_of_a_symlink(tmp_path):
    (tmp_path / "there").mkdir()
    link = tmp_path / "link"
    link.symlink_to("there/stream")
    for _ in range(2):  # a new file, and one that is replaced
        await write(os.fspath(link), 0)
        assert link.is_symlink()
        assert await kinds(tmp_path / "there" / "stream") == WHOLE


async def test_a_directory_is_continued_after_its_last_complete_part(tmp_path):
    name = f"{tmp_path}/parts/"
    for until, complete in ((1, 0), (2, 1)):
        with pytest.raises(BrokenPipeError):
            await write(name, 1, until=until)
        there = await stored(tmp_path / "parts")
        assert there.parts == complete
        with pytest.raises(Cut):
            await kinds(tmp_path / "parts")
    async with destination(name, 1) as where:
        assert ResumeToken.parse(where.token) == (HEAD.root, FIRST[-1][0])
        assert where.lasting
        with pytest.raises(InvalidArgument, match="another stream"):
            where.continued(replace(HEAD, root=b"x" * 32))
    before = part_path(where.path, 1).stat()
    await write(name, 1)
    assert part_path(where.path, 1).stat().st_mtime_ns == before.st_mtime_ns
    assert await kinds(tmp_path / "parts") == WHOLE
    with pytest.raises(InvalidArgument, match="complete stream already"):
        await write(name, 1)


async def test_two_senders_cannot_write_into_one_directory(tmp_path):
    name = f"{tmp_path}/parts/"
    async with destination(name, 1):
        with pytest.raises(InvalidArgument, match="another `dfs send` writes into"):
            await write(name, 1)
    await write(name, 1)
    assert await kinds(tmp_path / "parts") == WHOLE


async def test_an_unwritable_target_is_named_in_the_error(tmp_path):
    for name in (f"{tmp_path}/missing/stream", f"{tmp_path}/missing/parts/"):
        with pytest.raises(InvalidArgument, match="missing is not a directory: create it first"):
            await write(name, 1)


@pytest.mark.parametrize("name", ["stream", "parts/"])
async def test_a_full_disk_names_the_file(tmp_path, monkeypatch, name):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("dfs.client.backup.sinks.write_all", full)
    with pytest.raises(OSError, match="No space left on device") as caught:
        await write(f"{tmp_path}/{name}", 1, until=1)
    assert caught.value.filename.startswith(f"{tmp_path}/{name}")


async def test_a_part_that_is_missing_is_named(tmp_path):
    await write(f"{tmp_path}/", 1)
    part_path(tmp_path, 2).rename(part_path(tmp_path, 3))
    with pytest.raises(
        Cut, match=r"000002.dfs is missing, although the later part 000003.dfs exists"
    ):
        await kinds(tmp_path)
    part_path(tmp_path, 3).unlink()
    with pytest.raises(Cut, match="part 2 is missing"):
        await kinds(tmp_path)
    part_path(tmp_path, 1).unlink()
    with pytest.raises(InvalidArgument, match=r"it has no 000001.dfs"):
        await kinds(tmp_path)


async def test_a_file_that_is_not_a_stream_is_named_in_the_error(tmp_path):
    (tmp_path / "photo").write_bytes(b"JFIF" * 10)
    with pytest.raises(Corrupt, match="photo is not a `dfs send` stream"):
        await kinds(tmp_path / "photo")


@pytest.mark.full
@pytest.mark.parametrize("command", ["send", "receive"])
def test_a_terminal_is_refused(command, tmp_path):
    ours, theirs = pty.openpty()
    try:
        done = subprocess.run(
            [sys.executable, "-m", "dfs.cli.main", command, "photos"],
            stdin=theirs,
            stdout=theirs if command == "send" else subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            cwd=tmp_path,
            text=True,
            timeout=60,
            check=False,
        )
    finally:
        os.close(ours)
        os.close(theirs)
    assert done.returncode == 2
    assert "stream" in done.stderr.splitlines()[-1]


def test_a_stream_is_checked_without_a_cluster(tmp_path):
    (tmp_path / "stream").write_bytes(GOLDEN.read_bytes())

    def check():
        return CliRunner().invoke(cli, ["receive", "--check", "-i", str(tmp_path / "stream")])

    assert check().output.startswith("whole: snapshot tuesday of volume photos of 2025-12-23")
    assert "500 B of file data, as changes since snapshot monday" in check().output
    (tmp_path / "stream").write_bytes(GOLDEN.read_bytes()[:-1])
    assert isinstance(check().exception, Cut)


@pytest.mark.parametrize("name", ["stream", "parts/"])
async def test_every_file_and_name_of_a_sent_stream_is_synced(tmp_path, monkeypatch, name):
    inodes, names = set(), set()

    def fsync(descriptor):
        inodes.add(os.fstat(descriptor).st_ino)
        if os.path.isdir(descriptor):
            names.update(os.listdir(descriptor))

    monkeypatch.setattr(os, "fsync", fsync)
    await write(f"{tmp_path}/{name}", 1)
    assert names == {path.name for path in tmp_path.rglob("*")}
    assert inodes >= {path.stat().st_ino for path in tmp_path.rglob("*")}
