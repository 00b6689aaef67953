"""The records that a connection carries after `chunk.lane`, with their incremental parsers.

All numbers are big-endian:

    request   tag      u64  chosen by the client
              chunk    32   the ID of a chunk or of a data fragment
              offset   u32  in plain bytes
              length   u32  1 to `MAX_RANGE`
    reply     tag      u64  that of the oldest unanswered request
              size     u32  at most `MAX_REPLY`
              payload       as in the reply to `chunk.get`; empty if the server has no answer

A reply has no error code, because the client repeats a failed read with `chunk.get`. It needs no
checksum, because the client verifies the payload against the chunk's ID. The name of the method is
the version of this format. `tests/data/page-records-v1.txt` has golden records.
"""

from struct import Struct

from dfs.errors import RemoteProtocolError

REQUEST = Struct(">Q32sII")
REPLY_HEAD = Struct(">QI")
MAX_RANGE = 128 << 10  # plain bytes
MAX_REPLY = 256 << 10  # bytes; an unaligned range needs three blocks and a header

PageRequest = tuple[int, bytes, int, int]  # tag, chunk ID, offset, length
PageReply = tuple[int, bytes]  # tag, payload


class PageRequestParser:
    """Cuts the bytes from a client into requests."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[PageRequest]:
        """Return the requests that `data` completes. Raises `RemoteProtocolError`."""
        data = self._rest + data
        end = len(data) - len(data) % REQUEST.size
        self._rest = data[end:]
        requests: list[PageRequest] = [*REQUEST.iter_unpack(data[:end])]
        for _, _, _, length in requests:
            if not 0 < length <= MAX_RANGE:
                raise RemoteProtocolError(f"a page request for {length} bytes is malformed")
        return requests


class PageReplyParser:
    """Cuts the bytes from a server into replies."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[PageReply]:
        """Return the replies that `data` completes. Raises `RemoteProtocolError`."""
        data = self._rest + data
        replies = []
        at = 0
        while (start := at + REPLY_HEAD.size) <= len(data):
            tag, size = REPLY_HEAD.unpack_from(data, at)
            if size > MAX_REPLY:
                raise RemoteProtocolError(f"a page reply of {size} bytes is malformed")
            if start + size > len(data):
                break
            at = start + size
            replies.append((tag, data[start:at]))
        self._rest = data[at:]
        return replies
