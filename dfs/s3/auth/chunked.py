"""A decoder for the content encoding `aws-chunked`. Does no IO.

    SIZE[;chunk-signature=HEX] CRLF DATA CRLF    for each chunk; SIZE is hexadecimal
    0[;chunk-signature=HEX] CRLF
    NAME:VALUE CRLF                              for each trailer
    CRLF

Data is passed on before its chunk is complete, so memory does not depend on the client's chunk
size. None of the data can be trusted until `finish` has returned.
"""

import enum
import hashlib
import re

from dfs.s3.auth.request import WIRE
from dfs.s3.auth.sigv4 import SignatureChain
from dfs.s3.errors import S3Error

MAX_FRAMING = 1024  # bytes of one chunk header, or of all trailers
_HEADER = re.compile(rb"([0-9a-fA-F]{1,16})(?:;chunk-signature=([0-9a-f]{64}))?\r\n")


class _Expecting(enum.Enum):
    HEADER = enum.auto()
    DATA = enum.auto()
    END_OF_CHUNK = enum.auto()
    TRAILERS = enum.auto()


class AwsChunkedDecoder:
    """Decodes one body. Its methods raise `S3Error`."""

    def __init__(self, chain: SignatureChain | None) -> None:
        """With a `chain`, all chunks and trailers must be signed."""
        self._chain = chain
        self._state = _Expecting.HEADER
        self._framing = b""  # an incomplete line, or the trailers so far
        self._left = 0  # bytes of the current chunk
        self._signature = ""
        self._sha256 = hashlib.sha256()

    def feed(self, encoded: bytes) -> bytes:
        """Take the next bytes of the body, and return the data in them."""
        view = memoryview(encoded)
        position = 0
        pieces = []
        while position < len(encoded):
            if self._state is _Expecting.DATA:
                piece = view[position : position + self._left]
                self._take_data(piece)
                pieces.append(piece)
                position += len(piece)
            else:
                end = encoded.find(b"\n", position) + 1 or len(encoded)
                self._take_framing(encoded[position:end])
                position = end
        return b"".join(pieces)

    def finish(self) -> dict[str, str]:
        """Check that the body is complete, and return its trailers."""
        if self._state is not _Expecting.TRAILERS:
            raise S3Error("IncompleteBody", "The body ended before its last chunk. Send it again.")
        trailers = {}
        # Clients differ in their line endings and in the empty lines between trailers.
        for line in filter(None, self._framing.splitlines()):
            name, colon, value = line.decode(WIRE).partition(":")
            if not colon or name.lower() in trailers:
                raise _malformed("a trailer is repeated or is not NAME:VALUE")
            trailers[name.lower()] = value.strip()
        if self._chain is not None and trailers:
            self._chain.verify_trailers(trailers.pop("x-amz-trailer-signature", ""), trailers)
        return trailers

    def _take_data(self, piece: memoryview) -> None:
        if self._chain is not None:
            self._sha256.update(piece)
        self._left -= len(piece)
        if not self._left:
            self._verify_chunk()
            self._state = _Expecting.END_OF_CHUNK

    def _take_framing(self, piece: bytes) -> None:
        self._framing += piece
        if len(self._framing) > MAX_FRAMING:
            raise _malformed(f"a chunk header or the trailers exceed {MAX_FRAMING} bytes")
        if self._state is _Expecting.TRAILERS or not piece.endswith(b"\n"):
            return
        line = self._framing
        self._framing = b""
        if self._state is _Expecting.HEADER:
            self._begin_chunk(line)
        elif line == b"\r\n":
            self._state = _Expecting.HEADER
        else:
            raise _malformed("a chunk does not have its declared size")

    def _begin_chunk(self, line: bytes) -> None:
        header = _HEADER.fullmatch(line)
        if header is None:
            raise _malformed("a chunk header is malformed")
        self._left, self._signature = int(header[1], 16), (header[2] or b"").decode()
        if self._left:
            self._state = _Expecting.DATA
        else:
            self._verify_chunk()
            self._state = _Expecting.TRAILERS

    def _verify_chunk(self) -> None:
        if self._chain is not None:
            self._chain.verify_chunk(self._signature, self._sha256.hexdigest())
            self._sha256 = hashlib.sha256()


def _malformed(why: str) -> S3Error:
    return S3Error("InvalidRequest", f"The body is not valid aws-chunked data: {why}.")
