"""Finds the intact frames and chunks in one part of a stream, which may be damaged anywhere."""

import re
import struct
from collections.abc import Iterator
from typing import NamedTuple

from dfs.base.hashing import DIGEST_SIZE
from dfs.chunks import format as chunks
from dfs.client.backup.format import (
    CHUNK,
    END,
    FRAME,
    MAGIC,
    MAX_BODY,
    PROOF,
    START,
    VERSIONS,
    StreamChunk,
    prove,
)
from dfs.errors import DfsError

_FRAME_START = re.compile(rb"(?=\x00[\x00-\x41]..[\x01-\x03])", re.DOTALL)


class ScannedFrame(NamedTuple):
    """A frame at the position that its part gives it."""

    kind: int
    start: int  # of its body
    body: memoryview
    stored_proof: bytes
    proof: bytes  # computed from the proof before it

    @property
    def end(self) -> int:
        """The position of the next frame."""
        return self.start + len(self.body) + PROOF

    @property
    def is_intact(self) -> bool:
        """Whether its proof matches. That says nothing about the data of a chunk."""
        return self.proof == self.stored_proof


def frames_in(part: bytes) -> Iterator[ScannedFrame | None]:
    """Yield the intact frames but chunks, and None wherever such frames may be lost."""
    at = START.size
    before = _start_of(part)
    while at < len(part):
        frame = _frame_at(part, at, before)
        if frame is not None and not frame.is_intact:
            following = _frame_at(part, frame.end, frame.proof)
            if following is not None and following.is_intact:  # Only the stored proof is damaged.
                frame = frame._replace(stored_proof=frame.proof)
        if frame is not None and frame.is_intact:
            if frame.kind != CHUNK:
                yield frame
            if frame.kind == END:
                return
        elif frame is not None and _is_intact_at(part, frame.end):  # Its length is right.
            if frame.kind != CHUNK or bytes(frame.body[DIGEST_SIZE:][:4]) != chunks.MAGIC:
                yield None
        else:
            yield None
            at = _intact_tail(part, at + 1)
            before = part[at - PROOF : at]
            continue
        at = frame.end
        before = frame.stored_proof
    yield None  # The part lacks its last frame.


def _start_of(part: bytes) -> bytes:
    """The magic and the version that the first proof covers, even if they are damaged."""
    for start in (START.pack(MAGIC, version) for version in VERSIONS):
        if (frame := _frame_at(part, START.size, start)) and frame.is_intact:
            return start
    return part[: START.size]


def _frame_at(part: bytes, at: int, before: bytes) -> ScannedFrame | None:
    if at + FRAME.size > len(part):
        return None
    length, kind = FRAME.unpack_from(part, at)
    start = at + FRAME.size
    if length > MAX_BODY.get(kind, -1) or start + length + PROOF > len(part):
        return None
    body = memoryview(part)[start : start + length]
    proof = prove(before, part[at:start], body[:DIGEST_SIZE] if kind == CHUNK else body)
    return ScannedFrame(kind, start, body, part[start + length : start + length + PROOF], proof)


def _is_intact_at(part: bytes, at: int) -> bool:
    frame = _frame_at(part, at, part[at - PROOF : at])
    return frame is not None and frame.is_intact


def _intact_tail(part: bytes, at: int) -> int:
    """Find the first position from which intact frames lead to the end of the part.

    A single intact frame proves nothing, because a user's file may contain a stream.
    """
    while match := _FRAME_START.search(part, max(at, PROOF)):
        at = match.start()
        while (frame := _frame_at(part, at, part[at - PROOF : at])) and frame.is_intact:
            at = frame.end
            if frame.kind == END and at == len(part):
                return match.start()
        at += 1
    return len(part)


def chunks_in(part: bytes) -> Iterator[StreamChunk]:
    """Yield the intact chunks. Each proves itself by its ID, whatever surrounds it."""
    view = memoryview(part)
    at = DIGEST_SIZE
    while (at := part.find(chunks.MAGIC, at)) >= 0:
        chunk_id = part[at - DIGEST_SIZE : at]
        try:
            header = chunks.ChunkHeader.parse(view[at:])
            encoded = view[at : at + header.size + header.stored_size]
            chunks.verify(encoded, chunk_id)
        except DfsError, struct.error:
            at += 1
        else:
            yield StreamChunk(chunk_id, encoded)
            at += len(encoded)
