"""Reading a range that is damaged in several copies, each time in another place.

The error of a read has the detail `DAMAGED` once for each copy or fragment that exists but is
damaged within the range. With two or more, each part of the range may still be intact somewhere.
"""

from collections.abc import Iterable

from dfs.chunks.format import read_unit
from dfs.client.scheduler.ranges import ReadRange
from dfs.errors import Corrupt, DfsError
from dfs.wire.methods.chunk_rpc import DAMAGED


def damage_in(errors: Iterable[DfsError]) -> list[str]:
    """Return the details for an error that sums up these."""
    copies = sum(e.details.count(DAMAGED) or isinstance(e, Corrupt) for e in errors)
    return [DAMAGED] * copies


async def read_in_halves(
    read: ReadRange, chunk_id: bytes, offset: int, length: int, error: DfsError
) -> bytes:
    """Read the halves of a range whose read has raised `error`. Raise that if they cannot help."""
    unit = read_unit(chunk_id)
    first = offset // unit
    last = (offset + length - 1) // unit
    if error.details.count(DAMAGED) < 2 or first == last:
        raise error
    middle = (first + last + 1) // 2 * unit
    head = await read(chunk_id, offset, middle - offset)
    tail = await read(chunk_id, middle, offset + length - middle)
    return b"".join((head, tail))
