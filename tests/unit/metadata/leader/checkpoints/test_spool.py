"""A spool passes entries to another process, can be read repeatedly, and is then removed."""

import sys
from pathlib import Path

import pytest
import trio.testing

from dfs.errors import Corrupt
from dfs.metadata.leader.checkpoints.spool import STEP, Spooled, spool

pytestmark = pytest.mark.realtime
ENTRIES = [b"one", b"", bytes(100_000), b"four"]
READ = "import sys; from dfs.metadata.leader.checkpoints.spool import Spooled; print([len(e) for e in Spooled(sys.argv[1])])"


async def test_another_process_reads_the_entries_in_order_and_repeatedly():
    async with spool(iter(ENTRIES)) as path:
        spooled = Spooled(path)
        assert [*spooled] == [*spooled] == ENTRIES
        first, second = iter(spooled), iter(spooled)
        assert (next(first), next(second), next(first)) == (b"one", b"one", b"")
        root = Path(__file__).parents[5]
        done = await trio.run_process(
            [sys.executable, "-c", READ, path], cwd=root, capture_stdout=True
        )
        assert done.stdout.decode().split() == ["[3,", "0,", "100000,", "4]"]
    assert not await trio.Path(path).exists()
    with pytest.raises(FileNotFoundError):
        next(iter(spooled))
    async with spool([]) as path:
        assert [*Spooled(path)] == []


@pytest.mark.parametrize("missing", [1, 4, 6])
async def test_a_truncated_spool_is_refused(tmp_path, missing):
    async with spool([b"one", b"four"]) as path:
        data = await trio.Path(path).read_bytes()
    cut = tmp_path / "cut"
    cut.write_bytes(data[:-missing])
    entries = iter(Spooled(str(cut)))
    assert next(entries) == b"one"
    with pytest.raises(Corrupt, match="truncated"):
        next(entries)


async def test_a_large_write_yields_to_other_tasks():
    with trio.testing.assert_checkpoints():
        async with spool([bytes(STEP // 2)] * 3) as path:
            assert len([*Spooled(path)]) == 3
