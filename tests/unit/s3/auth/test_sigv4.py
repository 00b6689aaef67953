"""Signatures from botocore and from the examples of the Amazon S3 API Reference."""

import hashlib
from random import Random
from urllib.parse import quote

import pytest

from dfs.base.clock import SystemClock
from dfs.s3.auth import sigv4
from tests.unit.s3.auth.signing import SCOPE, SECRET, SIGNED_AT, STAMP, head_of, refused, signed

HOST = ("host", "examplebucket.s3.amazonaws.com")
PRESIGNED = (
    "/test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256"
    f"&X-Amz-Credential={quote(f'AKIAIOSFODNN7EXAMPLE/{SCOPE}', safe='')}"
    f"&X-Amz-Date={STAMP}&X-Amz-Expires=86400&X-Amz-SignedHeaders=host"
    "&X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404"
)
both_forms = pytest.mark.parametrize("expires", [None, 600], ids=["header", "presigned"])


def check(head, now=None, secret=SECRET):
    stated = sigv4.parse(head, now or SystemClock().time_ns() / 1e9)
    sigv4.verify(head, stated, secret)
    return stated


def example(method, target, signature, headers=(), body=b""):
    payload = hashlib.sha256(body).hexdigest()
    headers = sorted([HOST, ("x-amz-date", STAMP), ("x-amz-content-sha256", payload), *headers])
    names = ";".join(name for name, _ in headers)
    value = f"AWS4-HMAC-SHA256 Credential=id/{SCOPE},SignedHeaders={names},Signature={signature}"
    return head_of(method, target, [*headers, ("authorization", value)])


def lifecycle():
    signature = "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"
    return example("GET", "/?lifecycle", signature)


@pytest.mark.parametrize(
    "head",
    [
        lifecycle(),
        example(
            "GET",
            "/?prefix=J&max-keys=2",
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
        ),
        example(
            "GET",
            "/test.txt",
            "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
            [("range", "bytes=0-9")],
        ),
        example(
            "PUT",
            "/test$file.text",
            "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd",
            [
                ("date", "Fri, 24 May 2013 00:00:00 GMT"),
                ("x-amz-storage-class", "REDUCED_REDUNDANCY"),
            ],
            b"Welcome to Amazon S3.",
        ),
        head_of("GET", PRESIGNED, [HOST]),
    ],
)
def test_published_examples(head):
    assert check(head, SIGNED_AT).scope == SCOPE
    with refused("SignatureDoesNotMatch"):
        check(head, SIGNED_AT, SECRET.lower())


@both_forms
def test_botocore_agrees_on_unusual_paths_queries_and_headers(expires):
    random = Random(1)

    def text():
        return "".join(random.choices("aZ0 +%/=&?#~.*:;,à…서", k=random.randrange(8)))

    for _ in range(200):
        query = "&".join(f"{name}={quote(text(), safe='')}" for name in ("a-b", "a", "B"))
        path = quote(text(), safe=random.choice(["/", "/=*:"]))
        headers = [("x-amz-meta-" + random.choice("ab"), text()) for _ in range(3)]
        assert check(signed(f"/b/{path}?{query}", headers, expires=expires)).key_id == "id"


def test_the_date_header_can_replace_x_amz_date():
    head = signed(headers=[("Date", "replaced by the signer")])
    assert "x-amz-date" not in head.headers
    check(head)


@both_forms
@pytest.mark.parametrize(
    "change",
    [
        lambda head: setattr(head, "method", "DELETE"),
        lambda head: setattr(head, "path", "/b/other"),
        lambda head: head.query.append(("uploads", "")),
        lambda head: head.headers.update(host="other"),
        lambda head: head.headers.pop("if-none-match"),
        lambda head: head.headers.update({"x-amz-content-sha256": "0" * 64}),
    ],
)
def test_a_changed_request_is_refused(expires, change):
    head = signed(headers=[("if-none-match", "*")], expires=expires)
    change(head)
    with refused("SignatureDoesNotMatch"):
        check(head)


@both_forms
def test_unsigned_amz_headers_and_session_tokens_are_refused(expires):
    head = signed(expires=expires)
    head.headers["x-forwarded-for"] = "a proxy may add this"
    check(head)
    head.headers["x-amz-copy-source"] = "b/other"
    with refused("AccessDenied", "x-amz-copy-source"):
        check(head)
    with refused("InvalidToken"):
        check(signed(key=("id", SECRET, "token"), expires=expires))


@pytest.mark.parametrize(
    ("head", "lifetime", "code"),
    [
        (lifecycle(), 900, "RequestTimeTooSkewed"),
        (head_of("GET", PRESIGNED, [HOST]), 86400, "AccessDenied"),
    ],
)
def test_a_signature_is_valid_for_a_limited_time(head, lifetime, code):
    for inside, outside in ((-900, -901), (lifetime, lifetime + 1)):
        check(head, SIGNED_AT + inside)
        with refused(code):
            check(head, SIGNED_AT + outside)


def test_other_kinds_of_authentication_get_a_hint():
    with refused("AccessDenied", "dfs user key add"):
        check(head_of("GET", "/", [HOST]))
    with refused("InvalidRequest", "s3v4"):
        check(head_of("GET", "/", [HOST, ("authorization", "AWS id:c2ln")]))
    with refused("InvalidRequest", "s3v4"):
        check(head_of("GET", "/?AWSAccessKeyId=id&Signature=c2ln&Expires=1", [HOST]))
    with refused("InvalidArgument", "not both"):
        check(signed(PRESIGNED))


@pytest.mark.parametrize(
    ("name", "old", "new", "code"),
    [
        ("authorization", "/s3/", "/sts/", "AuthorizationHeaderMalformed"),
        ("authorization", "0524", "0523", "AuthorizationHeaderMalformed"),
        ("authorization", ",Signature", "", "AuthorizationHeaderMalformed"),
        ("authorization", "host;", "host;host;", "AuthorizationHeaderMalformed"),
        ("authorization", "host;", "", "AccessDenied"),
        ("authorization", "fea4", "é", "SignatureDoesNotMatch"),
        ("x-amz-date", "0524", "1324", "AccessDenied"),
        ("x-amz-date", STAMP, "", "AccessDenied"),
    ],
)
def test_malformed_headers(name, old, new, code):
    head = lifecycle()
    head.headers[name] = head.headers[name].replace(old, new)
    with refused(code):
        check(head, SIGNED_AT)


@pytest.mark.parametrize(
    ("old", "new"), [("86400", "604801"), ("86400", "-1"), ("X-Amz-Date", "x"), (STAMP, "%FF")]
)
def test_malformed_presigned_urls(old, new):
    with refused("AuthorizationQueryParametersError"):
        check(head_of("GET", PRESIGNED.replace(old, new), [HOST]), SIGNED_AT)
