"""Checking a stream where it lies, without a cluster: it is whole, and every byte as it was."""

from collections.abc import Callable

from dfs.chunks.format import Header
from dfs.client.backup.format import Chunk, Cut, End, Head, Reader
from dfs.client.backup.sending import Sent, inline_size


async def check(
    reader: Reader,
    *,
    expect: Callable[[int], None] = lambda _: None,
    progress: Callable[[int], None] = lambda _: None,
) -> tuple[Head, Sent]:
    """Read a stream to its end; what it holds.  Raises what `Reader` raises.

    `expect` and `progress` are told of bytes of file data, as for `receive`.
    """
    head, found = await reader.head(), Sent()
    expect(head.size)
    if head.after:
        raise Cut(
            "the stream is the remainder of an interrupted stream and does not contain a whole"
            " volume"
        )
    while True:
        frame = await reader.next()
        if isinstance(frame, End):
            if frame.last:
                await reader.finish()
                return head, found
        elif not isinstance(frame, Head):
            size = _add(found, frame)
            found.size += size
            progress(size)


def _add(found: Sent, frame: Chunk | tuple[tuple[bytes, bytes | None], ...]) -> int:
    """Count a frame; the bytes of file data in it."""
    if isinstance(frame, Chunk):
        found.chunks += 1
        return Header.parse(frame.encoded).length
    found.items += len(frame)
    return inline_size(frame)
