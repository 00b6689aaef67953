"""A request body that is decoded and checked against its length, signatures and checksums.

The header x-amz-content-sha256, called `payload` here, has the body's SHA-256, or says that the
body is unsigned or *aws-chunked*. An aws-chunked body consists of chunks that may each be signed.
It can end with *trailers*, which are headers that carry a checksum after the data.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import AsyncIterable, Mapping

import trio

from dfs.s3.auth.checksums import ALGORITHMS, HEADER_PREFIX, new_digest
from dfs.s3.auth.chunked import AwsChunkedDecoder
from dfs.s3.auth.sigv4 import UNSIGNED_PAYLOAD, SignatureChain
from dfs.s3.errors import S3Error

BLOCK = 1 << 20  # bytes that are collected before they are hashed and passed on
_MAX_PIECES = 1024  # in one block; bounds the memory for a client that sends single bytes
_IN_THREAD = 128 << 10  # bytes from which hashing takes longer than the switch to a thread
_CHUNKED = {  # value of x-amz-content-sha256 -> whether the chunks are signed
    "STREAMING-AWS4-HMAC-SHA256-PAYLOAD": True,
    "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER": True,
    "STREAMING-UNSIGNED-PAYLOAD-TRAILER": False,
}
_CHECKSUM_OPTIONS = {HEADER_PREFIX + name for name in ("algorithm", "mode", "type")}


class VerifiedBody:
    """An asynchronous iterator over the blocks of a body.

    If a check fails, the iterator raises `S3Error` in place of the last block at the latest. The
    consumer must therefore publish nothing before the iteration has ended.

    `length` is the declared size of the data, if any. After the iteration, `size` is its real size,
    `md5` its digest, and `checksums` maps the algorithm that the client chose to a base64 value.
    """

    def __init__(
        self,
        source: AsyncIterable[bytes],
        headers: Mapping[str, str],
        chain: SignatureChain,
        *,
        checksums: bool = True,
    ) -> None:
        """Check the headers without reading from `source`; raises `S3Error`.

        Without `checksums`, the headers x-amz-checksum-* describe something other than this body.
        """
        payload = headers.get("x-amz-content-sha256", UNSIGNED_PAYLOAD)
        self._source = aiter(source)
        self._decoder = _decoder(payload, headers, chain)
        self._sha256 = None if self._decoder else _payload_hash(payload)
        self._trailers = {n.strip().lower() for n in headers.get("x-amz-trailer", "").split(",")}
        self._trailers.discard("")
        named = {n for n in headers if checksums and n.startswith(HEADER_PREFIX)}
        named -= _CHECKSUM_OPTIONS
        self._algorithms = [_algorithm(header) for header in (*named, *self._trailers)]
        if len(self._algorithms) > 1:
            raise S3Error("InvalidRequest", f"Send only one {HEADER_PREFIX}* header or trailer.")
        names = {"md5", *self._algorithms, *(["sha256"] if self._sha256 else [])}
        self._digests = {name: new_digest(name) for name in names}
        self._expected: dict[str, bytes] = {}
        for header in named:
            self._expect(_algorithm(header), headers[header], "InvalidRequest")
        if "content-md5" in headers:
            self._expect("md5", headers["content-md5"], "InvalidDigest")
        self._verified = False
        self.length = _length(
            headers, "x-amz-decoded-content-length" if self._decoder else "content-length"
        )
        self.size = 0
        self.md5 = b""
        self.checksums: dict[str, str] = {}

    def __aiter__(self) -> VerifiedBody:
        return self

    async def __anext__(self) -> bytes:
        while not self._verified:
            encoded, last = await self._receive()
            if len(encoded) < _IN_THREAD:
                block = self._absorb(encoded)
            else:
                block = await trio.to_thread.run_sync(self._absorb, encoded)
            if last:
                self._verify()
            if block:
                return block
        raise StopAsyncIteration

    async def read(self, limit: int) -> bytes:
        """Return the whole body, which may have up to `limit` bytes; raises `S3Error`."""
        blocks: list[bytes] = []
        while max(self.size, self.length or 0) <= limit:
            if not (block := await anext(self, b"")):
                return b"".join(blocks)
            blocks.append(block)
        raise S3Error(
            "MaxMessageLengthExceeded", f"The body of this request is limited to {limit} bytes."
        )

    async def _receive(self) -> tuple[bytes, bool]:
        """Return the next block of the source, and whether the source has ended."""
        pieces = []
        size = 0
        async for piece in self._source:
            pieces.append(piece)
            size += len(piece)
            if size >= BLOCK or len(pieces) >= _MAX_PIECES:
                return b"".join(pieces), False
        return b"".join(pieces), True

    def _absorb(self, encoded: bytes) -> bytes:
        """Decode a block, add it to the size and the digests, and return its data."""
        block = self._decoder.feed(encoded) if self._decoder else encoded
        self.size += len(block)
        if self.length is not None and self.size > self.length:
            raise S3Error("InvalidRequest", f"The body exceeds its declared {self.length} bytes.")
        for digest in self._digests.values():
            digest.update(block)
        return block

    def _expect(self, name: str, value: str, code: str) -> None:
        """Record the base64 checksum for an algorithm. A malformed one raises the error `code`."""
        size = len(self._digests[name].digest())
        malformed = f"The {name.upper()} checksum must be {size} bytes in base64."
        try:
            self._expected[name] = b64decode(value, validate=True)
        except ValueError:
            raise S3Error(code, malformed) from None
        if len(self._expected[name]) != size:
            raise S3Error(code, malformed)

    def _verify(self) -> None:
        trailers = self._decoder.finish() if self._decoder else {}
        if self.length not in (None, self.size):
            raise S3Error(
                "IncompleteBody",
                f"The body ended after {self.size} of {self.length} bytes. Send it again.",
            )
        if trailers.keys() != self._trailers:
            raise S3Error(
                "MalformedTrailerError", "The body's trailers differ from those in x-amz-trailer."
            )
        for header, value in trailers.items():
            self._expect(_algorithm(header), value, "InvalidRequest")
        found = {name: digest.digest() for name, digest in self._digests.items()}
        if self._sha256 and self._sha256 != found["sha256"]:
            raise S3Error(
                "XAmzContentSHA256Mismatch",
                "The body does not match x-amz-content-sha256. Send it again.",
            )
        for name, expected in self._expected.items():
            if found[name] != expected:
                raise S3Error(
                    "BadDigest",
                    f"The body does not match its {name.upper()} checksum. Send it again.",
                )
        self.md5 = found["md5"]
        self.checksums = {name: b64encode(found[name]).decode() for name in self._algorithms}
        self._verified = True


def _decoder(
    payload: str, headers: Mapping[str, str], chain: SignatureChain
) -> AwsChunkedDecoder | None:
    if payload in _CHUNKED:
        return AwsChunkedDecoder(chain if _CHUNKED[payload] else None)
    if "x-amz-decoded-content-length" in headers or "x-amz-trailer" in headers:
        # The chunk headers would be stored as data.
        raise S3Error(
            "InvalidRequest",
            f"For an aws-chunked body, x-amz-content-sha256 must be one of {', '.join(_CHUNKED)}.",
        )
    return None


def _payload_hash(payload: str) -> bytes | None:
    if payload == UNSIGNED_PAYLOAD:
        return None
    if not re.fullmatch(r"[0-9a-fA-F]{64}", payload):
        raise S3Error(
            "InvalidArgument",
            "x-amz-content-sha256 must be a hexadecimal SHA-256 or one of"
            f" {', '.join((UNSIGNED_PAYLOAD, *_CHUNKED))}.",
        )
    return bytes.fromhex(payload)


def _algorithm(header: str) -> str:
    name = header.removeprefix(HEADER_PREFIX)
    if name == header or name not in ALGORITHMS:
        raise S3Error(
            "NotImplemented",
            f"{header!r} is not supported. The checksum algorithms are {', '.join(ALGORITHMS)}.",
        )
    return name


def _length(headers: Mapping[str, str], name: str) -> int | None:
    if name not in headers:
        return None
    if not re.fullmatch(r"[0-9]{1,20}", headers[name]):
        raise S3Error("InvalidArgument", f"The header {name} must be a number of bytes.")
    return int(headers[name])
