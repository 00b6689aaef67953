"""Uploads from HTML forms: reading the body, and checking the policy."""

import base64
import json
from dataclasses import replace

import pytest

from dfs.s3.auth.form_policy import SizedBlocks, SizeRange, check_policy
from dfs.s3.form import MAX_FIELDS, read_form
from dfs.s3.operations.table import route
from dfs.s3.request import S3Request
from tests.unit.s3.auth.signing import refused

POST = S3Request("POST", "b", b"", {}, {"content-type": 'multipart/form-data; boundary="cut"'})
DATA = b"\r\n--cu\r\n-cut--cut\r\n\r\n\xff\r"
LATER = '\r\nContent-Disposition: form-data; name="{}"\r\n\r\nmore\r\n--cut--'
NOW = 1767225600  # 2026-01-01


def encoded(*fields, filename="C:\\dir\\é.txt"):
    head = '--cut\r\nContent-Disposition: form-data; name="{}"{}\r\n\r\n'
    text = "".join(f"{head.format(name, '')}{value}\r\n" for name, value in fields)
    text += head.format("file", f'; filename="{filename}"')
    return text.encode() + DATA + b"\r\n--cut--\r\n"


class Blocks:
    def __init__(self, data, size=1000):
        self.rest = iter([data[at : at + size] for at in range(0, len(data), size)])

    def __aiter__(self):
        return self

    async def __anext__(self):
        for block in self.rest:
            return block
        raise StopAsyncIteration


async def joined(blocks):
    return b"".join([block async for block in blocks])


@pytest.mark.parametrize("size", [1, 2, 3, 7, 8, 1000])
async def test_a_form_is_read_however_its_body_is_split(size):
    body = encoded(("Key", "in/${filename}"), ("empty", ""), ("x-amz-meta-a", "${filename}"))
    body = body.removesuffix(b"--\r\n") + LATER.format("submit").encode()
    form = await read_form(POST, Blocks(body, size))
    assert form.fields == {"key": "in/é.txt", "empty": "", "x-amz-meta-a": "é.txt", "bucket": "b"}
    assert await joined(form.file) == DATA


async def test_a_truncated_form_never_yields_a_complete_file():
    body = encoded(("key", "k"))
    for length in range(len(body) - len(b"\r\n")):
        with refused("MalformedPOSTRequest"):
            await joined((await read_form(POST, Blocks(body[:length]))).file)


@pytest.mark.parametrize(
    ("rest", "code"),
    [
        (LATER.format("file"), "InvalidArgument"),
        ("lery\r\n\r\nmore\r\n--cut--\r\n", "MalformedPOSTRequest"),
        ("\r\n\r\nmore\r\n--cut--\r\n", "MalformedPOSTRequest"),
        ("--\r\nmore\r\n--cut--\r\n", "MalformedPOSTRequest"),
    ],
)
async def test_data_after_the_apparent_end_of_the_file_is_not_dropped(rest, code):
    body = encoded(("key", "k")).removesuffix(b"--\r\n") + rest.encode()
    with refused(code):
        await joined((await read_form(POST, Blocks(body, 5))).file)


async def test_a_form_without_a_chosen_file_is_refused():
    async def file(filename, data):
        body = encoded(("key", "k"), filename=filename).replace(DATA, data)
        return await joined((await read_form(POST, Blocks(body, 5))).file)

    assert (await file("empty", b""), await file("", DATA)) == (b"", DATA)
    with refused("InvalidArgument", "has no file"):
        await file("", b"")


async def test_a_condition_in_the_http_headers_is_refused():
    post = replace(POST, headers=POST.headers | {"if-none-match": "*"})
    with refused("NotImplemented"):
        route((await read_form(post, Blocks(encoded(("key", "k"))))).as_request(post))


async def test_an_unusable_file_name_is_refused():
    with refused("MaxPostPreDataLengthExceededError"):
        await read_form(POST, Blocks(encoded(("key", "${filename}" * 40), filename="a" * 1000)))
    body = encoded(("key", "${filename}"), filename="a")
    with refused("MalformedPOSTRequest"):
        await read_form(POST, Blocks(body.replace(b'filename="a"', b"filename*=utf-7''%2B2AA-")))


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ([], "InvalidArgument"),
        ([("key", "a"), ("KEY", "b")], "MalformedPOSTRequest"),
        ([("key", "a"), ("a" * 3000, "b")], "MalformedPOSTRequest"),
        ([("key", "a"), ("bucket", "other")], "AccessDenied"),
        ([("key", "a" * MAX_FIELDS)], "MaxPostPreDataLengthExceededError"),
        ([("key", "a"), ("x-amz-meta-a", "b\r\nSet-Cookie: c")], "InvalidArgument"),
        ([("key", "a"), ("If-None-Match", "*")], "NotImplemented"),
        ([("key", "a"), ("acl", "public-read")], "NotImplemented"),
        ([("key", "a"), ("x-amz-copy-source", "b/secret")], "NotImplemented"),
    ],
)
async def test_unusable_fields_are_refused(fields, code):
    with refused(code):
        route((await read_form(POST, Blocks(encoded(*fields)))).as_request(POST))


def check(*conditions, expiration="2026-01-01T00:00:01.000Z", **fields):
    policy = base64.b64encode(
        json.dumps({"expiration": expiration, "conditions": conditions}).encode()
    )
    fields = {name.replace("_", "-"): value for name, value in fields.items()}
    return check_policy({"policy": policy.decode(), **fields}, NOW)


def test_a_policy_must_allow_every_field():
    prefix, image = ["starts-with", "$Key", "in/"], ["starts-with", "$Content-Type", "image/"]
    sizes = ["content-length-range", 1, "9"]
    assert check({"Bucket": "b"}, prefix, sizes, bucket="b", key="in/a", x_ignore_a="") == (1, 9)
    for conditions, fields, reason in [
        ([prefix], {"key": "out/a"}, "fails"),
        ([prefix], {}, "fails"),
        ([{"bucket": "b"}], {"bucket": "bb"}, "fails"),
        ([image], {"content_type": "image/png,text/html"}, "fails"),
        ([prefix], {"key": "in/a", "bucket": "b"}, "no condition for bucket"),
        ([], {"expiration": "2025-12-31T23:59:59Z"}, "expired"),
    ]:
        with refused("AccessDenied", reason):
            check(*conditions, **fields)


def test_a_malformed_policy_is_refused():
    for condition in (
        {},
        {"key": 1},
        ["ends-with", "$key", ""],
        ["content-length-range", -1, 0],
        1,
    ):
        with refused("InvalidPolicyDocument"):
            check(condition)
    for text in (b"[]", b"{", b"[" * 20_000, b'{"expiration": "soon", "conditions": []}'):
        with refused("InvalidPolicyDocument"):
            check_policy({"policy": base64.b64encode(text).decode()}, NOW)


async def test_the_size_of_the_file_must_be_in_the_range():
    assert await joined(SizedBlocks(Blocks(b"123", 1), SizeRange(3, 3))) == b"123"
    for data, code in {b"12": "EntityTooSmall", b"1234": "EntityTooLarge"}.items():
        with refused(code):
            await joined(SizedBlocks(Blocks(data, 1), SizeRange(3, 3)))
