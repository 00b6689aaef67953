"""Decoding and routing of requests, XML documents, and the gateway's settings."""

import re
from pathlib import Path

import botocore.session
import pytest

from dfs.errors import ConfigError
from dfs.s3.cors import parse_origin
from dfs.s3.documents import MAX_ELEMENTS, document, fields_of, parse
from dfs.s3.errors import S3Error
from dfs.s3.operations.table import OPERATIONS, route
from dfs.s3.request import S3Request
from dfs.s3.settings import GatewaySettings, parse_owner, parse_umask

SUPPORTED = {operation.name for operation in OPERATIONS}


def settings(**options):
    fields = dict.fromkeys(("tls", "metrics", "audit_log", "behind_proxy"))
    fields |= {"host": "[::1]", "port": 1, "region": "r", "max_requests": 1, "timeout": 1}
    return GatewaySettings(**fields | options)


def routed(method, target, *headers):
    """The name of the operation, or the code of the error."""
    fields = [(name.lower().encode(), b"1") for name in headers]
    try:
        return route(S3Request.parse(method, target.encode(), fields)).name
    except S3Error as e:
        return e.code


def test_every_operation_of_the_s3_api_is_recognized_or_refused():
    model = botocore.session.get_session().get_service_model("s3")
    assert SUPPORTED - set(model.operation_names) == {"PostObject"}
    # The requests of these two are those of other operations.
    for name in set(model.operation_names) - {"ListDirectoryBuckets", "GetBucketLifecycle"}:
        operation = model.operation_model(name)
        shape = operation.input_shape
        required = [shape.members[member].serialization for member in shape.required_members]
        target = operation.http["requestUri"]
        target += "" if "?" in target else "?"
        target += "".join(f"&{m['name']}=1" for m in required if m.get("location") == "querystring")
        headers = [m["name"] for m in required if m.get("location") == "header"]
        expected = name if name in SUPPORTED else "NotImplemented"
        assert routed(operation.http["method"], target, *headers) == expected, name


def test_the_manual_lists_each_operation_with_its_grant():
    manual = (Path(__file__).parents[3] / "docs/s3.md").read_text()
    rows = dict(re.findall(r"^\| (None|`ro`|`rw`|`--admin`) \|(.*)", manual, re.MULTILINE))
    labels = {"NONE": "None", "READ": "`ro`", "WRITE": "`rw`"}
    for operation in OPERATIONS:
        row = rows[labels.get(operation.grant.name, "`--admin`")]
        assert operation.name in re.findall(r"\w+", row)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("PUT /b/k?x-id=PutObject&X-Amz-Signature=1&x-amz-meta-a=b x-forwarded-for", "PutObject"),
        ("GET /b/?list-type=2", "ListObjectsV2"),
        ("GET /b?list-type=2&metadata=true x-amz-optional-object-attributes", "ListObjectsV2"),
        ("GET /b/k?x-label=1 x-amz-request-payer x-amz-tagging-directive", "GetObject"),
        ("PUT /b/k?x-amz-checksum-crc32=AAAAAA==&x-amz-storage-class=STANDARD_IA", "PutObject"),
        ("PUT /b/k x-amz-metadata-directive", "PutObject"),  # as s3fs-fuse sends it
        ("PUT /b/k?x-amz-storage-class=GLACIER", "NotImplemented"),
        ("PUT /b/k x-amz-server-side-encryption-aws-kms-key-id", "NotImplemented"),
        ("PUT /b/k x-amz-expected-bucket-owner", "NotImplemented"),
        ("PUT /b/k?x-amz-trailer=x-amz-checksum-crc32", "NotImplemented"),
        ("PUT /b/k?metadata", "NotImplemented"),
        ("DELETE /b?metadata", "NotImplemented"),
        ("POST /b/k", "NotImplemented"),
        ("PUT /b/k?partNumber=1", "NotImplemented"),
        ("PUT /b/k content-range", "NotImplemented"),
        ("PUT /b/k if-unmodified-since", "NotImplemented"),
        ("PUT /b/k?x-amz-meta-a=%0D%0Ab", "InvalidArgument"),
        ("PUT /b/k?x-amz-meta-a:b=c", "InvalidArgument"),
        ("GET /b?prefix=a&prefix=b", "InvalidArgument"),
        ("GET /b?prefix=%ff", "InvalidURI"),
        ("GET /b/%ff", "InvalidURI"),
        ("GET //k", "InvalidURI"),
        ("OPTIONS *", "InvalidURI"),
    ],
)
def test_routes(words, expected):
    assert routed(*words.split()) == expected


@pytest.mark.parametrize(
    ("host", "bucket", "key"),
    [
        ("photos.example.com:9000", "photos", b"b/k"),
        ("A.B.s3.Example.com.", "A.B", b"b/k"),
        ("s3.example.com", "b", b"k"),
        ("notexample.com", "b", b"k"),
        ("[::1]:9000", "b", b"k"),
    ],
)
def test_a_host_name_below_a_domain_names_the_bucket(host, bucket, key):
    chosen = settings(domains=("example.com", "s3.example.com"), behind_proxy=True)
    fields = [(b"host", host.encode()), (b"x-forwarded-proto", b"https")]
    request = S3Request.parse("GET", b"/b/k", fields, chosen)
    assert (request.bucket, request.key) == (bucket, key)
    assert request.object_url == f"https://{host}/b/k"


def test_a_plus_is_a_space_only_in_the_source_of_a_copy():
    request = S3Request.parse("PUT", b"/b/a+b", [(b"x-amz-copy-source", b"b/a+b%2Bc")])
    assert (request.key, request.copy_source()) == (b"a+b", ("b", b"a b+c"))


def test_text_survives_a_document():
    fields = {"Key": ' </Key>&amp;"\r\n\t]]>한 '}
    assert fields_of(parse(document("Object", fields), "Object", "Key"), "Key") == fields


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "well-formed"),
        ('<?xml version="1.0" encoding="none"?><a/>', "well-formed"),
        ('<!DOCTYPE a [<!ENTITY e "x">]><a>&e;</a>', "DOCTYPE"),
        ('<!DOCTYPE a [<!ENTITY e "x">]><a>&e;</a>'.encode("utf-16"), "DOCTYPE"),
        ("<a>" * (MAX_ELEMENTS + 1), "elements"),
        ("<b/>", "root element"),
        ("<a><c/></a>", "not supported"),
        ("<a><b/><b/></a>", "repeated"),
        ("<a><b>cut<b/>off</b></a>", "nested"),
    ],
    ids=range(9),
)
def test_unusable_documents(text, reason):
    with pytest.raises(S3Error, match=reason):
        fields_of(parse(text if isinstance(text, bytes) else text.encode(), "a", "b"), "b")


def test_plain_http_needs_loopback_or_a_proxy():
    settings(host="[::1]", behind_proxy=False)
    settings(host="0.0.0.0", behind_proxy=True)
    with pytest.raises(ConfigError, match="unencrypted"):
        settings(host="0.0.0.0", behind_proxy=False)


def test_typed_options_are_normalized_or_refused():
    assert parse_origin("HTTPS://App.example:443/") == "https://app.example"
    assert (parse_owner("1000:50"), parse_umask("0027")) == ((1000, 50), 0o27)
    for parse_option, texts in {
        parse_origin: ("app.example", "https://app.example/page", "https://*.example", "null"),
        parse_owner: ("alice", "1000", "0:4294967295"),
        parse_umask: ("8", "1777", ""),
        lambda text: settings(domains=(text,)): ("*.example", "example:9000", "10.0.0.1"),
    }.items():
        for text in texts:
            with pytest.raises(ConfigError, match="write"):
                parse_option(text)
