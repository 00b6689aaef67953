"""The parts of `help`, `df`, `tail`, `ls`, `chmod` and `chown` that need no daemons."""

import contextlib
from itertools import product

import pytest
import trio
from click.shell_completion import ShellComplete

from dfs.base.ids import ROOT_INO
from dfs.cli.commands import cli
from dfs.cli.common.location import VolumeLocation
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.files import free_space, tailing
from dfs.cli.files.listing import ListingOptions, OperandListing
from dfs.cli.files.tailing import TailAmount, find_start
from dfs.cli.files.tree_change import change_mode
from dfs.cli.runner import run
from dfs.client.posix.mode_change import ModeChange
from dfs.errors import NoQuorum
from dfs.system import scratch
from tests.unit.client.support import filesystem, new_leader


@pytest.mark.parametrize("words", ["", "df", "chmod", "volume rm", "cluster node add"])
def test_help_prints_the_same_as_the_option(capsys, words):
    assert run([*words.split(), "--help"]) == 0
    expected = capsys.readouterr()
    assert run(["help", *words.split()]) == 0
    assert capsys.readouterr() == expected


def test_help_completes_commands():
    complete = ShellComplete(cli, {}, "dfs", "_DFS_COMPLETE").get_completions
    assert [item.value for item in complete(["help"], "chm")] == ["chmod"]
    assert [item.value for item in complete(["help", "volume"], "cr")] == ["create"]
    assert complete(["help", "nothing"], "") == []


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("help volume creat", "Did you mean 'create'"),
        ("help ls more", "`dfs ls` has no subcommand 'more'"),
        ("chmod 999 v:/", "is not a mode"),
        ("chown no-such-user v:/", "has no user"),
        ("chown :4294967295 v:/", "has no group"),
        ("chown 12345: v:/", "no login group"),
        ("chown v:/a v:/b", "is not an owner"),
        ("tail -n none v:/a", "is not an amount"),
        ("tail -n 0 -c 0 v:/a", "exclude each other"),
        ("tail -f --at now v:/a", "does not grow"),
        ("du -s -d1 v:/", "exclude each other"),
        ("df /mnt", "is not a path in a volume"),
        ("find v:/ --older 30", "is not a time"),
        ("find v:/ --older 6M", "minutes or months"),
    ],
)
def test_wrong_usage_is_explained(capsys, typed, message):
    assert run(typed.split()) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("data", [b"", b"\n", b"a", b"\n\n\n\n", b"ab\n\ncdefgh\ni", b"a\nbc\nd\n"])
async def test_tail_finds_its_start_across_blocks(monkeypatch, data):
    async def read(offset, length):
        return data[offset : offset + length]

    for block, number, in_lines in product((1, 2, 3, 99), range(7), (False, True)):
        monkeypatch.setattr(tailing, "SEARCH_BLOCK", block)
        parts = data.splitlines(keepends=True) if in_lines else [bytes([byte]) for byte in data]
        for from_start, skipped in (False, len(parts) - number), (True, number - 1):
            amount = TailAmount(number, from_start)
            start = await find_start(read, len(data), amount, in_lines=in_lines)
            assert start == sum(map(len, parts[: max(0, skipped)]))


async def test_tail_reads_only_the_end():
    size = 1 << 40

    async def read(offset, length):
        assert offset > size - (1 << 20)
        return b"\n" * length

    assert await find_start(read, size, TailAmount(10), in_lines=True) == size - 10


@pytest.mark.parametrize(("by_time", "reverse"), [(True, True), (True, False), (False, True)])
async def test_ls_orders_entries_that_overflow_to_disk(monkeypatch, by_time, reverse):
    monkeypatch.setattr(scratch, "IN_MEMORY", 4)
    monkeypatch.setattr(scratch, "PAGE", 2)
    times = {b"%02d" % number: number % 3 for number in range(15)}
    listing = OperandListing(
        ListingOptions(
            dots=False, directory=False, recursive=False, by_time=by_time, reverse=reverse
        )
    )
    async with filesystem(new_leader()) as fs:
        for name, mtime in times.items():
            await fs.setattr((await fs.symlink(ROOT_INO, name, b"x")).ino, mtime=mtime)
        for _ in range(2):
            await listing.add(fs, VolumeLocation("v", b"/", directory=True))
    expected = sorted(times, key=lambda name: (-times[name] * by_time, name), reverse=reverse)
    assert [[e.name for e in section.entries] for section in listing.sections()] == [expected] * 2


async def test_concurrent_symbolic_modes_both_take_effect():
    leader = new_leader()
    async with filesystem(leader) as first, filesystem(leader) as second:
        await first.setattr(ROOT_INO, mode=0o755)
        await second.session.refresh()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(change_mode, first, ROOT_INO, ModeChange("o-rx", 0))
            nursery.start_soon(change_mode, second, ROOT_INO, ModeChange("g+w", 0))
        await first.session.refresh()
        assert (await first.getattr(ROOT_INO)).mode == 0o770


async def test_df_opens_volumes_at_once_and_goes_on_without_one(monkeypatch):
    delays = {"slow": 3, "down": 2, "fast": 1}

    @contextlib.asynccontextmanager
    async def open_volume(_cluster, name):
        await trio.sleep(delays.pop(name))
        if name == "down":
            raise NoQuorum("no quorum")
        yield fs

    monkeypatch.setattr(free_space, "_open_metadata", open_volume)
    places = [VolumeLocation(name, b"/", directory=True) for name in (*delays, "slow")]
    problems = ErrorReporter()
    async with filesystem(new_leader()) as fs:
        with trio.fail_after(4):
            rows = await free_space._read_rows(None, places, problems)
    assert [row["path"] for row in rows] == ["slow:/", "fast:/", "slow:/"]
    assert problems.count == 1
