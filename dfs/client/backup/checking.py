"""Verifies that a backup stream is complete and intact, without a cluster."""

from collections.abc import Callable

from dfs.chunks.format import ChunkHeader
from dfs.client.backup.format import Cut, PartEnd, StreamChunk, StreamHead, StreamReader
from dfs.client.backup.sending import SendResult, inline_size


async def check(
    reader: StreamReader,
    *,
    expect: Callable[[int], None] = lambda _: None,
    progress: Callable[[int], None] = lambda _: None,
) -> tuple[StreamHead, SendResult]:
    """Read a stream to its end, and return its header and totals. Raises as `StreamReader` does.

    `expect` receives the total bytes of file data, and `progress` each amount that was read.
    """
    head = await reader.head()
    found = SendResult()
    expect(head.size)
    if head.after:
        raise Cut(
            "the stream is the remainder of an interrupted stream and does not contain a whole"
            " volume"
        )
    while True:
        frame = await reader.next()
        if isinstance(frame, PartEnd):
            if frame.last:
                await reader.finish()
                return head, found
        elif not isinstance(frame, StreamHead):
            size = _add(found, frame)
            found.size += size
            progress(size)


def _add(found: SendResult, frame: StreamChunk | tuple[tuple[bytes, bytes | None], ...]) -> int:
    if isinstance(frame, StreamChunk):
        found.chunks += 1
        return ChunkHeader.parse(frame.encoded).length
    found.items += len(frame)
    return inline_size(frame)
