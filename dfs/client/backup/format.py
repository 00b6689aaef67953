"""The format of the stream that `dfs send` writes and `dfs receive` reads.

A stream is a sequence of one or more *parts*. Each part begins with

    magic     8   b"\\x89DFS\\r\\n\\x1a\\n"; the line ends tell whether a terminal changed it
    version   u16 1, 2 for an erasure-coded volume, or 3 if the part may have paged chunks. The
                  layout is the same, but older releases would take such chunks for damage

and continues with frames, big endian:

    length    u32 of the body
    kind      u8
    body
    proof     16  BLAKE3 of the proof before (of the first frame: magic and version), length, kind
                  and body; of a CHUNK its id stands for the body, because that proves the rest

    HEAD   first in each part: a map, see `StreamHead`; readers ignore unknown keys
    CHUNK  32 bytes of the chunk's id, then the chunk as it is stored (`dfs.chunks.format`)
    ITEMS  ((key, value or None if removed), ...), of `dfs.volume.items`, keys ascending through
           all parts
    END    last in each part, of fixed size, so that it is found from the end of a file: whether it
           is the last part (u8), CHUNKs and items in it (u64 each), length (u16) of the last item's
           key, the key filled up with zeros to 512 bytes

Each chunk precedes the first item that refers to it, unless the base state already has it. A part
starts after the key `after` in its header, so any sender can continue an interrupted stream.

A stream is untrusted input. Sizes are checked before allocation, and items are validated as a
leader would validate those of any client.
"""

import struct
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final, NamedTuple

from blake3 import blake3

from dfs.base.codec import Buffer, pack, unpack
from dfs.base.hashing import DIGEST_SIZE
from dfs.chunks import format as chunks
from dfs.errors import Corrupt, DfsError, InvalidArgument, RemoteProtocolError, WrongVersion
from dfs.system.scheduling.threads import Offload
from dfs.volume import items, validation
from dfs.volume.effects import DELETE, PUT, Effect

MAGIC = b"\x89DFS\r\n\x1a\n"
VERSION, CODED_VERSION, PAGED_VERSION = 1, 2, 3
VERSIONS = VERSION, CODED_VERSION, PAGED_VERSION
CODED: Final = "erasure_coded"  # the key in `StreamHead.params` that selects `CODED_VERSION`
HEAD, CHUNK, ITEMS, END = range(4)
PROOF = 16
MAX_BODY = {  # bytes of a body
    HEAD: 64 << 10,
    CHUNK: DIGEST_SIZE + chunks.MAX_ENCODED,
    ITEMS: 1 << 20,
    END: 531,
}

START = struct.Struct(">8sH")
FRAME = struct.Struct(">IB")
_END = struct.Struct(">?QQH512s")
TAIL = FRAME.size + _END.size + PROOF  # bytes of the last frame of a part

Change = tuple[bytes, bytes | None]  # an item's key and value; None if it was removed
Read = Callable[[int], Awaitable[Buffer]]  # reads that many bytes, fewer only at the end


@dataclass(frozen=True, slots=True)
class StreamHead:
    """The header of a part, which describes the contents of the stream."""

    salt: bytes  # of the volume: ids of chunks and the tree depend on it
    root: bytes  # of the tree that the volume has in the end
    base: bytes | None = None  # of the one that it starts from; None: from nothing
    after: bytes = b""  # the key of the last item before this part
    part: int = 1
    volume: str = ""  # the names are informational
    snapshot: str = ""
    base_snapshot: str = ""
    time: int = 0  # ns, of the state
    size: int = 0  # bytes of all files in it
    params: Mapping[str, Any] = field(default_factory=dict)  # the volume's options


class StreamChunk(NamedTuple):
    """A verified chunk in its stored encoding."""

    chunk_id: bytes
    encoded: Buffer


class PartEnd(NamedTuple):
    """The last frame of a part."""

    last: bool
    chunks: int
    items: int
    key: bytes  # of the last item so far

    def encode(self) -> bytes:
        """The body of the frame."""
        return _END.pack(self.last, self.chunks, self.items, len(self.key), self.key)

    @classmethod
    def decode(cls, body: Buffer) -> PartEnd:
        """Parse the body of the frame; raises `Corrupt`."""
        if len(body) != _END.size:
            raise Corrupt(f"an end frame of {len(body)} bytes")
        last, chunk_count, item_count, length, key = _END.unpack(body)
        return cls(last, chunk_count, item_count, key[:length])

    @classmethod
    def of_tail(cls, tail: bytes) -> PartEnd | None:
        """Parse the last `TAIL` bytes of a file. Return None if no part ends there."""
        if len(tail) < TAIL or not tail.startswith(FRAME.pack(_END.size, END)):
            return None
        return cls.decode(tail[FRAME.size : -PROOF])


Frame = StreamHead | StreamChunk | tuple[Change, ...] | PartEnd


class Cut(Corrupt):
    """The stream is truncated."""


# ---------------------------------------------------------------------------------------- writing


class StreamWriter:
    """Encodes the frames of one part. Each call returns buffers to be written in order."""

    def __init__(self) -> None:
        """`head` comes first."""
        self._proof = b""
        self._chunks = self._items = 0
        self._key = b""

    def head(self, head: StreamHead, *, paged: bool = False) -> list[Buffer]:
        """Encode the magic, the version and the header. `paged` allows paged chunks."""
        self._key = head.after
        version = CODED_VERSION if CODED in head.params else VERSION
        self._proof = START.pack(MAGIC, PAGED_VERSION if paged else version)
        body = pack({f.name: getattr(head, f.name) for f in fields(head)})
        return [self._proof, *self._frame(HEAD, body)]

    def chunk(self, chunk_id: bytes, encoded: Buffer) -> list[Buffer]:
        """Encode a chunk, which the caller has verified."""
        self._chunks += 1
        length = DIGEST_SIZE + len(encoded)
        start = FRAME.pack(length, CHUNK)
        self._proof = prove(self._proof, start, chunk_id)
        return [start + chunk_id, encoded, self._proof]

    def items(self, changed: Sequence[Change]) -> list[Buffer]:
        """Items, in order of keys."""
        self._items += len(changed)
        self._key = changed[-1][0]
        return self._frame(ITEMS, pack(tuple(changed)))

    def end(self, *, last: bool) -> list[Buffer]:
        """The end of the part."""
        return self._frame(END, PartEnd(last, self._chunks, self._items, self._key).encode())

    def _frame(self, kind: int, body: bytes) -> list[Buffer]:
        if len(body) > MAX_BODY[kind]:
            raise InvalidArgument(
                f"a frame of {len(body)} bytes exceeds the limit of {MAX_BODY[kind]}"
            )
        start = FRAME.pack(len(body), kind)
        self._proof = prove(self._proof, start, body)
        return [start + body + self._proof]


def prove(before: bytes, start: bytes, body: Buffer) -> bytes:
    """The proof of a frame, from the proof before it, its length and kind, and its body."""
    hasher = blake3(before)
    hasher.update(start)
    hasher.update(body)
    return hasher.digest(PROOF)


# ---------------------------------------------------------------------------------------- reading


class StreamReader:
    """Reads and verifies all parts of a stream.

    Raises `Corrupt` with the position, `Cut`, or `WrongVersion` for a newer format.
    """

    def __init__(self, read: Read, name: str, offload: Offload) -> None:
        """`name` identifies the input in errors. `offload` runs CPU-heavy work in a thread."""
        self.at = 0  # bytes read
        self._read = read
        self._name = name
        self._offload = offload
        self._proof = b""
        self._head: StreamHead | None = None
        self._key = b""  # the last one
        self._chunks = self._items = 0
        self._ended = True  # a part: another one may begin

    async def head(self) -> StreamHead:
        """The head of the first part."""
        frame = await self.next()
        assert isinstance(frame, StreamHead)  # noqa: S101 - `_check` has verified it
        return frame

    async def next(self) -> Frame:
        """The next frame."""
        if self._ended:
            await self._start()
        began = self.at
        start = await self._exactly(FRAME.size)
        length, kind = FRAME.unpack(start)
        if kind not in MAX_BODY or length > MAX_BODY[kind]:
            raise self._corrupt(f"a frame of kind {kind} with {length} bytes", began)
        if kind == CHUNK and length < DIGEST_SIZE:
            raise self._corrupt("a chunk without an id", began)
        body = await self._exactly(length)
        proof = await self._exactly(PROOF)
        proven = body[:DIGEST_SIZE] if kind == CHUNK else body
        self._proof = prove(self._proof, bytes(start), proven)
        if self._proof != proof:
            raise self._corrupt("bytes were changed in transit or are out of order", began)
        try:
            if kind == CHUNK:
                return await self._chunk(body)
            return self._parsed(kind, PartEnd.decode(body) if kind == END else unpack(body))
        except (DfsError, TypeError, ValueError, LookupError, AttributeError) as e:
            raise self._corrupt(str(e), began) from e

    async def skip(self) -> None:
        """Read the rest of the stream and discard it, so that its sender can finish."""
        while not (isinstance(frame := await self.next(), PartEnd) and frame.last):
            pass

    async def finish(self) -> None:
        """Raise `Corrupt` if something follows the end of the last part."""
        if len(await self._read(1)):
            raise Corrupt(
                f"{self._name} has extra data after the end of the stream, at byte {self.at},"
                " which would not be received; keep each stream in a separate file"
            )

    async def _start(self) -> None:
        start = bytes(await self._read(START.size))
        if not start and self._head is not None:
            missing = self._head.part + 1
            raise Cut(f"{self._name} ends after {self.at} bytes: part {missing} is missing")
        if (
            len(start) < START.size
            and MAGIC.startswith(start[: len(MAGIC)])
            and self.at + len(start)
        ):
            self.at += len(start)
            raise self._cut()
        if start[: len(MAGIC)] != MAGIC:
            if start.startswith(MAGIC[:4]):
                why = "a terminal changed it in transit: use `ssh -T`, and do not use `script`"
            elif not start:
                why = "it is empty: check the error output of `dfs send`"
            else:
                why = f"it begins with {start[:8]!r}"
            raise Corrupt(f"{self._name} is not a `dfs send` stream: {why}")
        self.at += len(start)
        version = START.unpack(start)[1]
        if version not in VERSIONS:
            raise WrongVersion(
                f"{self._name} is a stream of version {version}, but this program reads up to"
                f" {max(VERSIONS)}: receive it with the version of dfs that sent it, or a later one"
            )
        self._proof = start

    async def _exactly(self, length: int) -> memoryview:
        data = memoryview(await self._read(length))
        self.at += len(data)
        if len(data) < length:
            raise self._cut()
        return data

    def _cut(self) -> Cut:
        return Cut(f"{self._name} is truncated: it ends after {self.at} bytes")

    def _corrupt(self, what: str, at: int) -> Corrupt:
        return Corrupt(f"{self._name} is damaged at byte {at}: {what}; copy it or send it again")

    async def _chunk(self, body: memoryview) -> StreamChunk:
        if self._ended or self._head is None:
            raise Corrupt("a chunk precedes the header")
        chunk = StreamChunk(bytes(body[:DIGEST_SIZE]), body[DIGEST_SIZE:])
        header: chunks.ChunkHeader = await self._offload(
            chunks.verify, chunk.encoded, chunk.chunk_id
        )
        if header.salt != self._head.salt:
            raise Corrupt("a chunk of another volume")
        self._chunks += 1
        return chunk

    def _parsed(self, kind: int, body: Any) -> Frame:
        if (kind == HEAD) != self._ended:
            raise Corrupt("the header is missing or is not the first frame of its part")
        if kind == HEAD:
            return self._begun(body)
        if isinstance(body, PartEnd):
            return self._done(body)
        changed: tuple[Change, ...] = body
        check_items(changed, self._key)
        self._key = changed[-1][0]
        self._items += len(changed)
        return changed

    def _begun(self, body: Mapping[str, object]) -> StreamHead:
        head = parse_head(body)
        before = self._head
        if before is not None and (
            (head.root, head.base, head.salt) != (before.root, before.base, before.salt)
            or (head.part, head.after) != (before.part + 1, self._key)
        ):
            raise Corrupt(
                f"part {head.part} belongs to another stream or is out of order; expected part"
                f" {before.part + 1}"
            )
        self._head, self._key, self._ended = head, head.after, False
        self._chunks = self._items = 0
        return head

    def _done(self, end: PartEnd) -> PartEnd:
        if end != (end.last, self._chunks, self._items, self._key):
            raise Corrupt(
                "the number of items or chunks in the part differs from the recorded number"
            )
        self._ended = True
        return end


def check_items(changed: object, after: bytes) -> None:
    """Raise `InvalidArgument` or `Corrupt` unless these are items of any volume, in order."""
    if type(changed) is not tuple or not changed or any(len(change) != 2 for change in changed):
        raise Corrupt("the list of items is malformed")
    for key, _ in changed:
        if type(key) is not bytes or key <= after:
            raise Corrupt(f"the item {key!r} is out of order")
        if items.split_key(key)[0] == items.REGISTRY_INO and not key.startswith(items.SITE_KEYS):
            raise Corrupt(f"the item {key!r} is not a valid file system item")
        after = key
    validation.validate(tuple([effect(key, value) for key, value in changed]))


def effect(key: bytes, value: bytes | None) -> Effect:
    """Return the transaction effect that applies a change."""
    return (DELETE, key) if value is None else (PUT, key, value)


def parse_head(body: Mapping[str, Any]) -> StreamHead:
    """Validate the decoded body of a HEAD frame."""
    known = {f.name for f in fields(StreamHead)}
    head = StreamHead(**{key: value for key, value in body.items() if key in known})
    _check_head(head)
    return head


def _check_head(head: StreamHead) -> None:
    hashes = [head.root] if head.base is None else [head.root, head.base]
    texts = (head.volume, head.snapshot, head.base_snapshot)
    numbers = (head.part, head.time, head.size)
    if not (
        type(head.salt) is bytes
        and len(head.salt) == chunks.SALT_SIZE
        and all(type(h) is bytes and len(h) in (0, DIGEST_SIZE) for h in hashes)
        and type(head.after) is bytes
        and len(head.after) <= items.MAX_KEY
        and all(type(text) is str and len(text) <= items.MAX_NAME for text in texts)
        and all(type(number) is int and 0 <= number < 1 << 63 for number in numbers)
        and type(head.params) is dict
    ):
        raise RemoteProtocolError("the header has invalid values")
