"""Bodies in every encoding: intact ones are decoded, and damaged ones are refused."""

import hashlib
import io
import tracemalloc
from base64 import b64encode
from collections import namedtuple
from random import Random

import pytest
import trio
from botocore.httpchecksum import AwsChunkedWrapper, Crc32Checksum

from dfs.s3.auth import checksums
from dfs.s3.auth.body import BLOCK, VerifiedBody
from dfs.s3.auth.sigv4 import SignatureChain, SignatureFields
from dfs.s3.errors import S3Error
from tests.unit.s3.auth.signing import SCOPE, SECRET, STAMP, refused

DIGITS = b"123456789"
CHECK_VALUES = {  # the standard check value of each CRC
    "crc32": "cbf43926",
    "crc32c": "e3069283",
    "crc64nvme": "ae8b14860a799888",
    "sha1": hashlib.sha1(DIGITS).hexdigest(),
    "sha256": hashlib.sha256(DIGITS).hexdigest(),
}
PAYLOAD = "x-amz-content-sha256"
CHUNKED = {PAYLOAD: "STREAMING-UNSIGNED-PAYLOAD-TRAILER"}
WITH_CRC = {**CHUNKED, "x-amz-trailer": "x-amz-checksum-crc32"}


ReadResult = namedtuple("ReadResult", "data body")


def base64(hexadecimal):
    return b64encode(bytes.fromhex(hexadecimal)).decode()


def body_of(pieces, headers, seed="", **options):
    async def source():
        for piece in pieces:
            yield piece

    chain = SignatureChain(SignatureFields("id", SCOPE, STAMP, (), seed, ""), SECRET)
    return VerifiedBody(source(), headers, chain, **options)


def read(encoded, headers, seed="", *, step=65536, limit=1 << 30, **options):
    """Decode a body that arrives in pieces of `step` bytes. `seed` is the request's signature."""
    pieces = (encoded[at : at + step] for at in range(0, len(encoded), step))
    body = body_of(pieces, headers, seed, **options)
    return ReadResult(trio.run(body.read, limit), body)


def by_botocore(data, chunk_size):
    return AwsChunkedWrapper(
        io.BytesIO(data), Crc32Checksum, "x-amz-checksum-crc32", chunk_size
    ).read()


def published(headers, trailers, seed, *signatures):
    """An example of the Amazon S3 API Reference: 65 KiB in two signed chunks."""
    heads = [
        f"{size:x};chunk-signature={s}"
        for size, s in zip((65536, 1024, 0), signatures, strict=True)
    ]
    lines = [heads[0], "a" * 65536, heads[1], "a" * 1024, heads[2], *trailers, "", ""]
    return "\r\n".join(lines).encode(), headers, seed


SIGNED = published(
    {PAYLOAD: "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"},
    [],
    "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9",
    "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
    "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
    "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
)
SIGNED_TRAILER = published(
    {
        PAYLOAD: "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER",
        "x-amz-trailer": "x-amz-checksum-crc32c",
    },
    [
        "x-amz-checksum-crc32c:sOO8/Q==",
        "x-amz-trailer-signature:d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435",
    ],
    "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e",
    "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
    "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
    "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992",
)


@pytest.mark.parametrize("step", [1, 1 << 20])
@pytest.mark.parametrize("example", [SIGNED, SIGNED_TRAILER])
def test_published_examples_of_signed_chunks(example, step):
    assert read(*example, step=step).data == b"a" * 66560


def test_signed_chunks_cannot_be_changed_dropped_or_stripped():
    encoded, headers, seed = SIGNED_TRAILER
    lines = encoded.split(b"\r\n")
    for damaged in (
        encoded.replace(b"aaaa", b"aaab", 1),  # changed data
        encoded.replace(b"sOO8", b"sOO9"),  # a changed checksum
        b"\r\n".join(lines[:2] + lines[4:]),  # without the second chunk
        b"\r\n".join([b"10000", *lines[1:]]),  # without the first chunk's signature
        b"\r\n".join(lines[:6]),  # without the trailer's signature
    ):
        with refused("SignatureDoesNotMatch"):
            read(damaged, headers, seed)


@pytest.mark.parametrize("name", checksums.ALGORITHMS)
def test_checksums_in_headers_and_trailers(name):
    header, value = f"x-amz-checksum-{name}", base64(CHECK_VALUES[name])
    chunked = f"9\r\n123456789\r\n0\r\n{header}:{value}\r\n\r\n".encode()
    for encoded, headers in (
        (DIGITS, {header: value}),
        (chunked, {**CHUNKED, "x-amz-trailer": header}),
    ):
        data, body = read(encoded, headers)
        assert (data, body.checksums) == (DIGITS, {name: value})
        with refused("BadDigest", name.upper()):
            read(encoded.replace(b"123", b"321"), headers)
    assert read(b"<xml/>", {header: f"{value}-2"}, checksums=False).body.checksums == {}


@pytest.mark.parametrize(
    ("headers", "damaged", "code"),
    [
        ({PAYLOAD: CHECK_VALUES["sha256"]}, b"", "XAmzContentSHA256Mismatch"),
        ({"content-md5": base64(hashlib.md5(DIGITS).hexdigest())}, b"1", "BadDigest"),
        ({"content-length": "9"}, b"1", "IncompleteBody"),
        ({"content-length": "9"}, DIGITS * 2, "InvalidRequest"),
    ],
)
def test_plain_bodies(headers, damaged, code):
    assert read(DIGITS, headers).data == DIGITS
    with refused(code):
        read(damaged, headers)


@pytest.mark.parametrize(
    ("size", "chunk", "step"), [(0, 8, 1), (9000, 2, 1), (3 * BLOCK + 1, 70001, 65536)]
)
def test_botocore_chunks_with_any_boundaries(size, chunk, step):
    sent = Random(size).randbytes(size)
    headers = {**WITH_CRC, "x-amz-decoded-content-length": str(size)}
    data, body = read(by_botocore(sent, chunk), headers, step=step)
    assert data == sent
    assert (body.length, body.size, body.md5) == (size, size, hashlib.md5(sent).digest())


def test_every_truncation_and_every_damaged_byte_is_detected():
    encoded = by_botocore(DIGITS, chunk_size=4).rstrip()
    for at in range(len(encoded)):
        for damaged in (encoded[:at], encoded[:at] + b"\xff" + encoded[at + 1 :]):
            with pytest.raises(S3Error):
                read(damaged, WITH_CRC)


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({"content-md5": ""}, "InvalidDigest"),
        ({"content-md5": "é"}, "InvalidDigest"),
        ({"x-amz-checksum-crc32": "AAAA"}, "InvalidRequest"),
        ({"x-amz-checksum-xxhash3": "AAAA"}, "NotImplemented"),
        ({**WITH_CRC, "x-amz-checksum-crc32c": "AAAAAA=="}, "InvalidRequest"),
        ({**CHUNKED, "x-amz-decoded-content-length": "-1"}, "InvalidArgument"),
        ({"x-amz-decoded-content-length": "1"}, "InvalidRequest"),
        ({PAYLOAD: "STREAMING-OTHER"}, "InvalidArgument"),
    ],
)
def test_bad_headers_are_refused_before_the_body_is_read(headers, code):
    with refused(code):
        body_of([], headers)


def test_limits():
    assert read(DIGITS, {}, limit=9).data == DIGITS
    for encoded, headers in ((DIGITS, {}), (b"", {"content-length": "9"})):
        with refused("MaxMessageLengthExceeded"):
            read(encoded, headers, limit=8)
    for endless in (b"1" * 2000, b"0\r\n" + b"\r\n" * 2000):
        with refused("InvalidRequest", "exceed"):
            read(endless, CHUNKED)


def test_memory_does_not_depend_on_the_chunk_size():
    body = body_of([b"%x\r\n" % (48 * BLOCK), *[bytes(BLOCK)] * 48, b"\r\n0\r\n\r\n"], CHUNKED)

    async def total():
        return sum([len(block) async for block in body])

    tracemalloc.start()
    try:
        assert trio.run(total) == 48 * BLOCK
        _current, peak = tracemalloc.get_traced_memory()
        assert peak < 8 * BLOCK
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", ["crc32", "crc32c", "crc64nvme"])
def test_the_crcs_of_parts_give_that_of_the_object(name):
    parts = []
    for part in (b"1234", b"", b"56789"):
        digest = checksums.new_digest(name)
        digest.update(part)
        parts.append((base64(digest.digest().hex()), len(part)))
    assert checksums.full_object(name, parts) == base64(CHECK_VALUES[name])


def test_other_digests_combine_only_into_a_composite():
    expected = base64(hashlib.sha1(b"\x01\x02").hexdigest())
    assert checksums.composite("sha1", [base64("01"), base64("02")]) == f"{expected}-2"
    with refused("InvalidRequest"):
        checksums.full_object("sha1", [])
