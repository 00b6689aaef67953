"""The on-disk format of the intent log, and how recovery distinguishes a torn frame from damage.

Format 1, little-endian.  `intents.made` says that there is a ring, and which:

    magic "dfsintn\\n" | u16 format | u64 bytes of the ring | 16s salt | u32 crc of the above

`intents.ring` holds frames, each from the beginning of a page on:

    16s salt | u32 crc of the rest | u32 length of the body | u64 at | u64 previous | u64 oldest
    body       msgpack ((volume, epoch, generation, after, upto, effects), ...)

Positions only grow. A frame lies at `at` modulo the size of the ring, and never crosses its end.
`previous` is the position of the preceding frame, and `oldest` that of the first frame that is
still needed. The salt is random and never leaves the node, so client data from an earlier lap
cannot be mistaken for a frame.

A frame is written only when all earlier frames are durable, and never over one that the last of
them needs. Everything that the newest intact frame needs was therefore durable, and is damaged if
it is unreadable. When the log becomes idle, an empty frame extends this proof to the last one.
"""

from collections.abc import Sequence
from struct import Struct
from typing import NamedTuple

from dfs.base.buffers import PAGE
from dfs.base.codec import pack, unpack
from dfs.base.hashing import crc32
from dfs.errors import Corrupt

MAGIC, FORMAT = b"dfsintn\n", 1
SALT = 16  # bytes

_MADE = Struct("<8sHQ16s")
_SEAL = Struct("<16sI")
_PLACE = Struct("<IQQQ")
_CRC = Struct("<I")

FramedIntent = tuple[bytes, int, int, int, int, bytes]  # the volume, and the fields of an `Intent`


class Frame(NamedTuple):
    """One frame as read from the ring; `end` is the position of the page after it."""

    at: int
    end: int
    previous: int
    oldest: int
    body: memoryview


def made(size: int, salt: bytes) -> bytes:
    """The content of `intents.made`."""
    head = _MADE.pack(MAGIC, FORMAT, size, salt)
    return head + _CRC.pack(crc32(head))


def read_made(data: bytes) -> tuple[int, bytes]:
    """(bytes of the ring, salt); raises `Corrupt`."""
    if len(data) == _MADE.size + _CRC.size:
        _, _, size, salt = _MADE.unpack_from(data)
        if data == made(size, salt):
            return size, salt
    raise Corrupt("is damaged, or of a format that this version does not read")


def encode(
    salt: bytes, intents: Sequence[FramedIntent], at: int, previous: int, oldest: int, size: int
) -> tuple[int, bytes]:
    """(position, bytes) of a frame: at `at`, or where the next round of `size` bytes begins."""
    body = pack(intents)
    if at % size + _SEAL.size + _PLACE.size + len(body) > size:
        at += -at % size
    rest = _PLACE.pack(len(body), at, previous, min(oldest, at)) + body
    return at, _SEAL.pack(salt, crc32(rest)) + rest


def needed(data: bytes, salt: bytes) -> list[Frame]:
    """The newest frame of a ring and those that it needs, oldest first; raises `Corrupt`."""
    found = (_frame_at(data, offset, salt) for offset in range(0, len(data), PAGE))
    frames = {frame.at: frame for frame in found if frame is not None}
    if not frames:
        raise Corrupt("holds no frame, although it was created with one")
    chain = [frames[max(frames)]]
    while chain[-1].at > chain[0].oldest:
        previous = chain[-1].previous
        if previous not in frames:
            raise Corrupt(f"at offset {previous % len(data)}: a frame that was durable is damaged")
        chain.append(frames[previous])
    return chain[::-1]


def intents_of(frame: Frame) -> tuple[FramedIntent, ...]:
    """What an intact frame holds."""
    found: tuple[FramedIntent, ...] = unpack(frame.body)
    return found


def _frame_at(data: bytes, offset: int, salt: bytes) -> Frame | None:
    if not data.startswith(salt, offset):
        return None
    _, crc = _SEAL.unpack_from(data, offset)
    start = offset + _SEAL.size
    length, at, previous, oldest = _PLACE.unpack_from(data, start)
    rest = memoryview(data)[start : start + _PLACE.size + length]
    if crc32(rest) != crc or at % len(data) != offset:
        return None
    end = at + _SEAL.size + len(rest)
    return Frame(at, end + -end % PAGE, previous, oldest, rest[_PLACE.size :])
