"""`dfs s3 serve` on real processes: the protocol, grants, the life of volumes, and crashes.

A bucket is a volume. The fixtures `seoul` and `busan` are separate clusters, and the gateways run
on `seoul`. `s3` is a boto3 client with an administrator's key. `with refused(status, code, text)`
expects an S3 error.
"""

import base64
import contextlib
import datetime as dt
import hashlib
import http.client
import itertools
import json
import os
import random
import re
import signal
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import httpx
import pytest
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import BotoCoreError, ClientError

from dfs.s3.operations.table import OPERATIONS
from tests.support.clusters.geoclusters import GEO_TIMEOUT, linked
from tests.support.services.s3gateway import GatewayProcess, add_user, refused
from tests.support.waiting import wait_until

MIB = 1 << 20
ORIGIN = "https://app.example"
full = pytest.mark.full
_numbers = itertools.count()
ABSENT = {
    "get_bucket_encryption": "ServerSideEncryptionConfigurationNotFoundError",
    "get_bucket_lifecycle_configuration": "NoSuchLifecycleConfiguration",
    "get_bucket_policy": "NoSuchBucketPolicy",
    "get_bucket_tagging": "NoSuchTagSet",
    "get_object_lock_configuration": "ObjectLockConfigurationNotFoundError",
}


@pytest.fixture(scope="module")
def admin(seoul):
    return add_user(seoul, "admin", "--admin")


@pytest.fixture(scope="module")
def gateway(seoul):
    options = "--metrics", 0, "--audit-log", seoul.dir / "s3.audit"
    options += "--cors-origin", ORIGIN, "--access-log", seoul.dir / "s3.access"
    with GatewayProcess(seoul, *options, env={"DFS_LOG": "debug"}) as running:
        yield running


@pytest.fixture(scope="module")
def s3(gateway, admin):
    return gateway.client(admin)


@pytest.fixture
def bucket(s3):
    s3.create_bucket(Bucket=(name := f"bucket-{next(_numbers)}"))
    return name


@pytest.fixture
def at(bucket):
    """The arguments that name one object."""
    return {"Bucket": bucket, "Key": "dir/object"}


def read(s3, **arguments):
    return s3.get_object(**arguments)["Body"].read()


def send(method, url, **options):
    return httpx.request(method, url, trust_env=False, timeout=GEO_TIMEOUT, **options)


def succeeds(call, **arguments):
    try:
        return call(**arguments)
    except ClientError:
        return None


@contextlib.contextmanager
def uploading(s3, at, size):
    """A connection whose PUT the gateway has admitted; the caller sends the body."""
    url = urlsplit(s3.generate_presigned_url("put_object", at))
    with contextlib.closing(
        http.client.HTTPConnection(url.netloc, timeout=GEO_TIMEOUT)
    ) as connection:
        headers = {"Content-Length": size, "Expect": "100-continue"}
        connection.request("PUT", f"{url.path}?{url.query}", headers=headers)
        assert connection.sock.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
        yield connection


def test_an_object_keeps_its_data_and_headers(s3, at, seoul):
    data = random.Random(1).randbytes(2 * MIB + 5)
    headers = {"ContentType": "a/b", "CacheControl": "no-store", "Metadata": {"a": '<b c="&">'}}
    etag = s3.put_object(**at, **headers, Body=data)["ETag"]
    assert etag == f'"{hashlib.md5(data).hexdigest()}"'
    assert read(s3, **at) == data
    with seoul.open(at["Bucket"], mode="ro") as volume:
        assert volume.read_bytes("/dir/object") == data
    copy = at | {"Key": "copy"}
    s3.copy_object(**copy, CopySource=at)
    assert s3.head_object(**copy).items() >= {**headers, "ETag": etag}.items()
    s3.copy_object(**copy, CopySource=copy, MetadataDirective="REPLACE", Metadata={"x": "y"})
    assert s3.head_object(**copy)["Metadata"] == {"x": "y"}
    assert read(s3, **copy) == data
    s3.delete_object(**at)
    with refused(404, "NoSuchKey"):
        s3.get_object(**at)


def test_range_and_conditional_requests_are_honoured(s3, at):
    etag = s3.put_object(**at, Body=b"0123456789")["ETag"]
    modified = s3.head_object(**at)["LastModified"]
    earlier = modified - dt.timedelta(seconds=1)
    for span, data in {"2-4": b"234", "8-": b"89", "-3": b"789", "9-99": b"9"}.items():
        assert (
            read(s3, **at, Range=f"bytes={span}", IfMatch=etag, IfUnmodifiedSince=earlier) == data
        )
    for status, option in [
        (416, {"Range": "bytes=10-"}),
        (416, {"Range": "bytes=-0"}),
        (400, {"Range": "lines=1-2"}),
        (501, {"Range": "bytes=1-2,4-5"}),
        (412, {"IfMatch": '"other"'}),
        (412, {"IfUnmodifiedSince": earlier}),
        (304, {"IfNoneMatch": f'"other", W/{etag}'}),
        (304, {"IfModifiedSince": modified}),
    ]:
        for call in (s3.get_object, s3.head_object):
            with refused(status):
                call(**at, **option)
    with refused(412):
        s3.copy_object(**at | {"Key": "copy"}, CopySource=at, CopySourceIfNoneMatch=etag)
    with refused(412):
        s3.delete_object(**at, IfMatch='"other"')
    url = s3.generate_presigned_url("get_object", at)
    for version, data in {etag: b"9", '"old"': b"0123456789"}.items():
        headers = {"Range": "bytes=-1", "If-Range": version}
        assert httpx.get(url, headers=headers, trust_env=False, timeout=GEO_TIMEOUT).content == data


def test_keys_stay_text_in_listings_headers_and_logs(s3, bucket, gateway):
    keys = sorted(["a b+c%20", "<Key>&amp;]]>", "한글/é", "x\r\nforged", " q?a=#", "d/", "d/e"])
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key)
    pages = s3.get_paginator("list_object_versions").paginate(Bucket=bucket, MaxKeys=2)
    assert list(pages.search("Versions[].[Key, VersionId]")) == [[key, "null"] for key in keys]
    for version in ("list_objects", "list_objects_v2"):
        pages = s3.get_paginator(version).paginate(Bucket=bucket, MaxKeys=2)
        assert list(pages.search("Contents[].Key")) == keys
        pages = s3.get_paginator(version).paginate(Bucket=bucket, MaxKeys=1, Delimiter="/")
        assert list(filter(None, pages.search("CommonPrefixes[].Prefix"))) == ["d/", "한글/"]
        assert getattr(s3, version)(Bucket=bucket, Prefix="a b+")["Prefix"] == "a b+"
    with refused(400, "InvalidArgument"):
        s3.get_object(Bucket=bucket, Key="d/e", ResponseContentType="a\r\nSet-Cookie: b")
    with refused(404, "NoSuchKey"):
        s3.get_object(Bucket=bucket, Key="\x1b[2J\nforged")
    with refused(400, "KeyTooLongError"):
        s3.put_object(Bucket=bucket, Key="k/" * 513)
    objects = [{"Key": key} for key in keys]
    assert s3.delete_objects(Bucket=bucket, Delete={"Objects": objects})["Deleted"] == objects
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0
    assert "%0Aforged" in gateway.log()
    assert not re.search("\nforged|\x1b|Signature=", gateway.log())


def test_multipart_with_a_checksum_of_the_whole_object(s3, at):
    blocks = [random.Random(2).randbytes(5 * MIB), b"end"]
    created = s3.create_multipart_upload(
        **at, ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT"
    )
    upload = at | {"UploadId": created["UploadId"]}
    for number, block in enumerate(blocks, 1):
        s3.upload_part(**upload, PartNumber=number, Body=block)
    listed = s3.get_paginator("list_parts").paginate(**upload, MaxParts=1)
    parts = {"Parts": list(listed.search("Parts[].{PartNumber: PartNumber, ETag: ETag}"))}
    with refused(400, "BadDigest"):
        s3.complete_multipart_upload(**upload, MultipartUpload=parts, ChecksumCRC32="AAAAAA==")
    (pending,) = s3.list_multipart_uploads(Bucket=at["Bucket"])["Uploads"]
    assert pending["UploadId"] == upload["UploadId"]
    crc = base64.b64encode(zlib.crc32(b"".join(blocks)).to_bytes(4)).decode()
    done = s3.complete_multipart_upload(**upload, MultipartUpload=parts, ChecksumCRC32=crc)
    assert done["Location"] == f"{s3.meta.endpoint_url}/{at['Bucket']}/{at['Key']}"
    assert s3.head_object(**at, ChecksumMode="ENABLED")["ChecksumCRC32"] == crc
    assert [read(s3, **at, PartNumber=number) for number in (1, 2)] == blocks


def test_unsupported_options_change_nothing(s3, at):
    s3.put_object(**at, Body=b"old", ACL="private", StorageClass="STANDARD")
    for call, options in [
        (s3.put_object, {"ServerSideEncryption": "AES256"}),
        (s3.put_object, {"ACL": "public-read"}),
        (s3.put_object, {"WriteOffsetBytes": 3}),
        (s3.put_object, {"IfNoneMatch": '"etag"'}),
        (s3.put_object_acl, {"ACL": "private"}),
        (s3.delete_object, {"VersionId": "1"}),
        (s3.delete_object_tagging, {}),
    ]:
        with refused(501, "NotImplemented"):
            call(**at, **options)
    for option in ({"VersionId": "1"}, {"Size": 7}):
        with refused(501, "NotImplemented"):
            s3.delete_objects(
                Bucket=at["Bucket"], Delete={"Objects": [{"Key": at["Key"], **option}]}
            )
    assert read(s3, **at) == b"old"


def test_a_checksum_in_a_url_is_verified_unless_it_is_the_placeholder(s3, gateway, admin, at):
    def status(checksum):
        url = f"{gateway.url}/{at['Bucket']}/k?{urlencode({'x-amz-checksum-crc32': checksum})}"
        request = AWSRequest("PUT", url)
        S3SigV4QueryAuth(Credentials(*admin), "s3", "any").add_auth(request)
        return send("PUT", request.url, content=b"hello").status_code

    right = base64.b64encode(zlib.crc32(b"hello").to_bytes(4)).decode()
    # The placeholder "AAAAAA==" is the CRC32 of no data. The JavaScript SDK puts it into every URL
    # for an upload.
    assert [*map(status, (right, "AAAAAA==", "AAAAAQ=="))] == [200, 200, 400]


def test_a_plus_in_the_source_of_a_copy_is_a_space_if_that_key_exists(s3, gateway, admin, bucket):
    for key in ("a+b", "a b"):
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
        source = {"x-amz-copy-source": f"{bucket}/a+b"}
        request = AWSRequest("PUT", f"{gateway.url}/{bucket}/copy", source)
        S3SigV4Auth(Credentials(*admin), "s3", "any").add_auth(request)
        assert send("PUT", request.url, headers=dict(request.headers)).status_code == 200
        assert read(s3, Bucket=bucket, Key="copy") == key.encode()


def test_a_bucket_in_the_host_name_makes_the_whole_path_a_key(s3, gateway, admin, bucket):
    def send_signed(method, data=b"", name=bucket, path="-/healthz"):
        request = AWSRequest(method, f"{gateway.url}/{path}", {"Host": f"{name}.localhost"}, data)
        S3SigV4Auth(Credentials(*admin), "s3", "any").add_auth(request)
        return send(method, request.url, headers=dict(request.headers), content=data)

    assert send_signed("PUT", b"data").status_code == 200
    assert send_signed("GET").content == read(s3, Bucket=bucket, Key="-/healthz") == b"data"
    assert send_signed("GET", name="s3", path=f"{bucket}/-/healthz").content == b"data"


def test_only_pages_from_a_listed_origin_can_read_responses(s3, at):
    url = s3.generate_presigned_url("get_object", at)
    asking = {"Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "x-a"}
    allowed = send("OPTIONS", url, headers={"Origin": ORIGIN, **asking})
    assert (allowed.status_code, allowed.headers["Access-Control-Allow-Headers"]) == (200, "x-a")
    assert send("OPTIONS", url, headers={"Origin": f"{ORIGIN}.org", **asking}).status_code == 403
    for origin, expected in {ORIGIN: ORIGIN, f"{ORIGIN}.org": None}.items():
        missing = send("GET", url, headers={"Origin": origin})
        assert (missing.status_code, missing.headers["Vary"]) == (404, "Origin")
        assert missing.headers.get("Access-Control-Allow-Origin") == expected
    invalid = send("GET", f"{url}&a=1&a=2", headers={"Origin": ORIGIN})
    assert (invalid.status_code, invalid.headers["Access-Control-Allow-Origin"]) == (400, ORIGIN)


def test_a_form_uploads_only_what_its_policy_allows(s3, bucket):
    def post(data, **changes):
        fields, file = form["fields"] | changes, {"file": ("a b.txt", data)}
        return send("POST", form["url"], data=fields, files=file)

    given = {"Content-Type": "a/b", "success_action_redirect": f"{ORIGIN}/done?a=1"}
    conditions = [["content-length-range", 1, 2 * MIB], *({k: v} for k, v in given.items())]
    form = s3.generate_presigned_post(bucket, "in/${filename}", given, conditions)
    data = random.Random(4).randbytes(2 * MIB)
    assert post(data).headers["Location"].startswith(f"{ORIGIN}/done?a=1&bucket={bucket}&key=in")
    assert "EntityTooLarge" in post(data + b"x").text
    assert "EntityTooSmall" in post(b"").text
    assert "AccessDenied" in post(b"x", key="out").text
    assert "SignatureDoesNotMatch" in post(b"x", policy="e30=").text
    found = s3.get_object(Bucket=bucket, Key="in/a b.txt")
    assert (found["Body"].read(), found["ContentType"]) == (data, "a/b")


def test_a_file_without_a_content_type_gets_one_that_cannot_run_scripts(s3, seoul, bucket):
    expected = {
        "a.CSS": ("text/css", None),
        "a.svg": ("image/svg+xml", "sandbox"),
        "a.html": ("text/html", "sandbox"),
        "a.html.gz": ("application/gzip", None),
        "a.unknown": ("application/octet-stream", None),
    }
    with seoul.open(bucket) as volume:
        for name in expected:
            volume.write_bytes(name, b"data")
    s3.put_object(Bucket=bucket, Key="chosen.css", ContentType="text/html")
    for name, wanted in (expected | {"chosen.css": ("text/html", None)}).items():
        headers = s3.head_object(Bucket=bucket, Key=name)["ResponseMetadata"]["HTTPHeaders"]
        assert (headers["content-type"], headers.get("content-security-policy")) == wanted


def test_the_access_log_has_each_request_without_its_signature(s3, seoul, at):
    answer = send("GET", s3.generate_presigned_url("get_object", at))
    path, request_id = seoul.dir / "s3.access", answer.headers["x-amz-request-id"]
    wait_until(lambda: request_id in path.read_text(), GEO_TIMEOUT)
    (line,) = (line for line in path.read_text().splitlines() if request_id in line)
    expected = {"user": "admin", "operation": "GetObject", "key": at["Key"], "error": "NoSuchKey"}
    assert json.loads(line).items() >= (expected | {"sent": len(answer.content)}).items()
    assert "Signature" not in line
    request_id = s3.list_buckets()["ResponseMetadata"]["RequestId"]
    wait_until(lambda: request_id in path.read_text(), GEO_TIMEOUT)
    (line,) = (line for line in path.read_text().splitlines() if request_id in line)
    assert json.loads(line)["error"] is None


def test_a_truncated_or_damaged_body_leaves_the_old_object(s3, at):
    s3.put_object(**at, Body=b"old")
    with uploading(s3, at, 3 * MIB) as connection:
        connection.send(bytes(2 * MIB))
        connection.sock.shutdown(1)
        assert b"IncompleteBody" in connection.getresponse().read()
    with refused(400, "BadDigest"):
        s3.put_object(**at, Body=b"new", ChecksumCRC32="AAAAAA==")
    assert read(s3, **at) == b"old"


@full
def test_every_operation_needs_its_grant(s3, gateway, seoul, bucket, at):
    s3.create_bucket(Bucket="own")
    reader, writer, stranger = (
        gateway.client(add_user(seoul, name, "--grant", "own:rw", *grant))
        for name, *grant in [
            ("reader", "--grant", f"{bucket}:ro"),
            ("writer", "--grant", f"{bucket}:rw"),
            ("stranger",),
        ]
    )
    own, whole = {"Bucket": "own", "Key": "k"}, {"Bucket": bucket}
    for target in (own, at):
        etag = s3.put_object(**target, Body=b"data")["ETag"]
    upload, aborted, own_upload = (
        target | {"UploadId": s3.create_multipart_upload(**target)["UploadId"]}
        for target in (at, at, own)
    )
    parts = {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}
    cases = [  # the least privileged client that may call the operation
        (reader, "head_bucket", whole),
        (reader, "get_bucket_location", whole),
        (reader, "get_bucket_versioning", whole),
        (reader, "get_bucket_acl", whole),
        (reader, "get_bucket_cors", whole),
        (reader, "get_object_acl", at),
        *((reader, method, whole) for method in ABSENT),
        (reader, "list_object_versions", whole),
        (reader, "list_objects", whole),
        (reader, "list_objects_v2", whole),
        (reader, "list_multipart_uploads", whole),
        (reader, "list_parts", upload),
        (reader, "head_object", at),
        (reader, "get_object", at),
        (reader, "get_object_tagging", at),
        (reader, "copy_object", own | {"CopySource": at}),
        (reader, "upload_part_copy", own_upload | {"PartNumber": 1, "CopySource": at}),
        (writer, "create_bucket", whole),
        (writer, "put_object", at),
        (writer, "copy_object", at | {"CopySource": own}),
        (writer, "create_multipart_upload", at),
        (writer, "upload_part", upload | {"PartNumber": 1, "Body": b"data"}),
        (writer, "upload_part_copy", upload | {"PartNumber": 2, "CopySource": own}),
        (writer, "complete_multipart_upload", upload | parts),
        (writer, "abort_multipart_upload", aborted),
        (writer, "delete_object", at),
        (writer, "delete_objects", whole | {"Delete": {"Objects": [{"Key": "k"}]}}),
        (s3, "delete_bucket", whole),
        (s3, "create_bucket", whole),
        (s3, "list_objects", whole),  # grants do not pass to a new volume of the same name
    ]
    names = {s3.meta.method_to_api_mapping[method] for _, method, _ in cases}
    assert names | {"ListBuckets", "PostObject"} == {operation.name for operation in OPERATIONS}
    assert [found["Name"] for found in stranger.list_buckets()["Buckets"]] == ["own"]
    # The clients are in ascending order of privilege.
    clients = [gateway.client(("unknown", "key")), stranger, reader, writer, s3]
    for allowed, method, arguments in cases:
        for client in clients[: clients.index(allowed)]:
            with refused(403):
                getattr(client, method)(**arguments)
        if method in ABSENT:
            with refused(404, ABSENT[method]):
                getattr(allowed, method)(**arguments)
        elif body := getattr(allowed, method)(**arguments).get("Body"):
            assert body.read() == b"data"
    form = stranger.generate_presigned_post(bucket, "k")
    assert send("POST", form["url"], data=form["fields"], files={"file": b""}).status_code == 403
    audit = map(json.loads, (seoul.dir / "s3.audit").read_text().splitlines())
    refusals = {line["refused"] for line in audit if line["who"] == "user stranger"}
    assert refusals == {f"s3.{name}" for name in (*names, "PostObject")}


@full
def test_only_an_empty_bucket_without_snapshots_or_writers_is_deleted(s3, seoul, bucket, at):
    s3.put_object(**at)
    with refused(409, "BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    seoul.dfs("snapshot", "create", bucket, "kept")
    s3.delete_object(**at)
    with refused(409, "InvalidBucketState", "1 snapshot"):
        s3.delete_bucket(Bucket=bucket)
    seoul.dfs("snapshot", "delete", bucket, "kept")
    with seoul.open(bucket), refused(409, "InvalidBucketState"):
        s3.delete_bucket(Bucket=bucket)
    s3.delete_bucket(Bucket=bucket)
    with refused(404):
        s3.head_bucket(Bucket=bucket)


@full
def test_the_directories_of_a_synced_tree_do_not_keep_a_bucket(s3, seoul, bucket, tmp_path):
    (tmp_path / "a/b").mkdir(parents=True)
    (tmp_path / "a/b/file").touch()
    (tmp_path / "a/link").symlink_to("b")
    seoul.dfs("sync", tmp_path, f"{bucket}:/tree")
    for found in s3.list_objects_v2(Bucket=bucket)["Contents"]:
        s3.delete_object(Bucket=bucket, Key=found["Key"])
    with refused(409, "BucketNotEmpty", "'tree/a/link'"):
        s3.delete_bucket(Bucket=bucket)
    seoul.dfs("rm", f"{bucket}:/tree/a/link")
    s3.delete_bucket(Bucket=bucket)
    with refused(404):
        s3.head_bucket(Bucket=bucket)


@full
def test_the_quota_of_a_recreated_volume_is_enforced(s3, seoul, bucket, at):
    s3.put_object(**at)
    seoul.dfs("volume", "delete", "--yes", "--force", bucket)
    with refused(404, "NoSuchBucket"):
        s3.get_object(**at)
    seoul.dfs("volume", "create", "--quota-bytes", "1MiB", bucket)
    s3.put_object(**at, Body=b"new", IfNoneMatch="*")
    with refused(403, "QuotaExceeded", "no room for 20.0 MiB more"):
        s3.put_object(**at, Body=b"x" * 20 * MIB)
    assert read(s3, **at) == b"new"


@full
def test_a_new_bucket_and_its_uploads_are_private(s3, seoul):
    s3.create_bucket(Bucket="private")
    s3.put_object(Bucket="private", Key="dir/k", Body=b"secret", ACL="private")
    with seoul.open("private", mode="ro") as volume:
        assert [volume.stat(path).mode for path in ("/", "dir", "dir/k")] == [0o700, 0o700, 0o600]
    s3.delete_object(Bucket="private", Key="dir/k")
    s3.delete_bucket(Bucket="private")


@full
def test_an_exclusive_client_blocks_only_writes(s3, seoul, bucket):
    with seoul.open(bucket, mode="rwx") as volume:
        volume.write_bytes("/file", b"data")
        with refused(409, "InvalidBucketState"):
            s3.put_object(Bucket=bucket, Key="file")
        assert read(s3, Bucket=bucket, Key="file") == b"data"
    s3.put_object(Bucket=bucket, Key="file")


@full
def test_a_mirror_is_read_only(s3, seoul, busan):
    with linked("mirror", busan, seoul, {"file": b"data"}) as volume:
        assert read(s3, Bucket=volume, Key="file") == b"data"
        with refused(403, "AccessDenied", "read-only mirror"):
            s3.put_object(Bucket=volume, Key="file")


@full
def test_an_encrypted_volume_needs_its_key_in_the_gateway(s3, seoul, admin, tmp_path, monkeypatch):
    (tmp_path / "key").write_text("a secret")
    monkeypatch.setitem(seoul.env, "DFS_KEY_FILE", str(tmp_path / "key"))
    seoul.dfs("volume", "create", "--encrypt", "vault")
    with GatewayProcess(seoul) as unlocked:
        client = unlocked.client(admin)
        (tmp_path / "new").write_text("another secret")
        seoul.dfs("volume", "rekey", "--new-key-file", tmp_path / "new", "vault")
        with refused(403, "AccessDenied", "not the volume's key.*DFS_KEY_FILE"):
            client.list_objects_v2(Bucket="vault")
        (tmp_path / "new").replace(tmp_path / "key")
        file = {"Bucket": "vault", "Key": "file"}
        stored = client.put_object(**file, Body=b"data", ServerSideEncryption="AES256")
        for answer in (stored, client.head_object(**file)):
            assert answer["ServerSideEncryption"] == "aws:kms"
        assert "aws:kms" in str(client.get_bucket_encryption(Bucket="vault"))
    assert seoul.dfs("cat", "vault:/file").stdout == "data"
    with refused(403, "AccessDenied", "DFS_KEY_FILE"):
        s3.get_object(Bucket="vault", Key="file")


@full
@pytest.mark.mount
def test_a_write_through_a_mount_changes_the_etag(s3, seoul, bucket, at):
    etags = [s3.put_object(**at, Body=b"one")["ETag"]]
    with seoul.mounted(bucket) as top:
        for data in (b"two", b"six"):
            with open(top / at["Key"], "r+b") as file:
                file.write(data)
            with refused(412):
                s3.put_object(**at, IfMatch=etags[-1])
            assert read(s3, **at) == data  # boto3 would notice a stale checksum
            etags.append(s3.head_object(**at)["ETag"])
    assert len(set(etags)) == 3


@full
def test_two_gateways_agree_on_conditional_writes(s3, seoul, admin, bucket, at):
    def wins(client, **arguments):
        try:
            return bool(client.put_object(**arguments))
        except client.exceptions.ClientError as e:
            if e.response["Error"]["Code"] != "PreconditionFailed":
                raise
            return False

    def compete(client):
        created = [n for n in range(15) if wins(client, Bucket=bucket, Key=f"{n}", IfNoneMatch="*")]
        increments = 0
        while increments < 8:
            old = client.get_object(**at)
            new = b"%d" % (int(old["Body"].read()) + 1)
            increments += wins(client, **at, Body=new, IfMatch=old["ETag"])
        return created

    s3.put_object(**at, Body=b"0")
    with GatewayProcess(seoul) as second, ThreadPoolExecutor(4) as pool:
        created = list(pool.map(compete, [s3, second.client(admin)] * 2))
    assert sorted(itertools.chain(*created)) == list(range(15))
    assert read(s3, **at) == b"32"  # Four threads have each added 8.


@full
def test_a_killed_gateway_loses_nothing_that_it_acknowledged(s3, seoul, admin, bucket, at):
    acknowledged = []

    def content(number):
        return random.Random(number).randbytes((10, 70_000, MIB + 1)[number % 3])

    def write(first):
        for number in itertools.count(first, 4):
            client.put_object(Bucket=bucket, Key=str(number), Body=content(number))
            acknowledged.append(number)
            if len(acknowledged) >= 40:
                doomed.process.kill()

    with GatewayProcess(seoul) as doomed, ThreadPoolExecutor(4) as pool:
        client = doomed.client(admin)
        upload = at | {"UploadId": client.create_multipart_upload(**at)["UploadId"]}
        etag = client.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]
        for writer in [pool.submit(write, first) for first in range(4)]:
            assert isinstance(writer.exception(), BotoCoreError)
    listed = {int(item["Key"]) for item in s3.list_objects_v2(Bucket=bucket)["Contents"]}
    assert len(acknowledged) >= 40
    assert listed >= set(acknowledged)
    for number in listed:
        assert read(s3, Bucket=bucket, Key=str(number)) == content(number)
    parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
    s3.complete_multipart_upload(**upload, MultipartUpload=parts)
    assert read(s3, **at) == b"part"
    seoul.assert_sound(bucket)


@full
def test_a_running_upload_counts_towards_the_limit_and_outlasts_sigterm(s3, seoul, admin, at):
    with GatewayProcess(seoul, "--max-requests", 1) as small:
        client = small.client(admin)
        with uploading(client, at, 4) as connection:
            with refused(503, "SlowDown"):
                client.list_buckets()
            assert httpx.get(
                f"{small.url}/-/healthz", trust_env=False, timeout=GEO_TIMEOUT
            ).is_success
            small.process.terminate()
            wait_until(lambda: "requests in progress: 1" in small.log(), GEO_TIMEOUT)
            connection.send(b"data")
            with connection.getresponse() as response:
                assert (response.status, response.headers["Connection"]) == (200, "close")
        assert small.process.wait(GEO_TIMEOUT) == 0
    assert read(s3, **at) == b"data"


def forked_worker(gateway):
    pid = gateway.process.pid
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())


@contextlib.contextmanager
def paused(pid):
    """New connections in the block go to the other worker."""
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_until(lambda: "T (stopped)" in Path(f"/proc/{pid}/status").read_text(), GEO_TIMEOUT)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_a_stalled_gateway_drops_the_requests_of_clients_that_have_left(s3, seoul, admin, at):
    with GatewayProcess(seoul, "--access-log", log := seoul.dir / "stalled.access") as stalled:
        client = stalled.client(admin)
        with paused(stalled.process.pid):
            for method, body in (("PUT", b"old"), ("DELETE", b"")):
                url = urlsplit(client.generate_presigned_url(f"{method.lower()}_object", at))
                with contextlib.closing(http.client.HTTPConnection(url.netloc)) as connection:
                    connection.request(method, f"{url.path}?{url.query}", body)
            s3.put_object(**at, Body=b"new")
        wait_until(lambda: len(log.read_text().splitlines()) == 2, GEO_TIMEOUT)
    assert read(s3, **at) == b"new"
    assert log.read_text().count("ClientGone") == 2


@full
def test_workers_act_as_one_gateway(s3, seoul, admin, at):
    options = "--workers", 2, "--metrics", 0, "--owner", "1000:50", "--umask", "007"
    with (
        GatewayProcess(seoul, *options, "--max-requests", 2) as group,
        contextlib.ExitStack() as stack,
    ):
        first, second, pids = group.client(admin), group.client(admin), [group.process.pid]
        pids.append(forked_worker(group))
        for client, other in ((first, pids[1]), (second, pids[0])):
            with paused(other):
                client.list_buckets()  # the client keeps this connection
        metrics = send("GET", re.search(r"metrics are at (\S+)", group.log())[1]).text
        assert 'dfs_s3_requests_total{operation="ListBuckets",status="200"} 2.0' in metrics

        shared = {"Bucket": "shared-by-workers", "Key": "dir/k"}
        first.create_bucket(Bucket=shared["Bucket"])
        upload = shared | {"UploadId": first.create_multipart_upload(**shared)["UploadId"]}
        parts = [
            {"PartNumber": 1, "ETag": second.upload_part(**upload, PartNumber=1, Body=b"1")["ETag"]}
        ]
        first.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
        with refused(412):
            second.put_object(**shared, IfNoneMatch="*")
        with seoul.open(shared["Bucket"], mode="ro") as volume:
            found = [(a.uid, a.gid, a.mode) for a in map(volume.stat, ("/", "dir", "dir/k"))]
        assert found == [(1000, 50, 0o770), (1000, 50, 0o770), (1000, 50, 0o660)]
        second.delete_object(**shared)
        first.delete_bucket(Bucket=shared["Bucket"])  # although the other worker has just written
        second.create_bucket(Bucket=shared["Bucket"])
        assert first.list_objects_v2(Bucket=shared["Bucket"])["KeyCount"] == 0
        second.delete_bucket(Bucket=shared["Bucket"])
        with refused(404):
            first.head_bucket(Bucket=shared["Bucket"])

        running = []
        for other in pids:
            with paused(other):
                running.append(stack.enter_context(uploading(first, at, 4)))
        with refused(503, "SlowDown"):
            first.list_buckets()
        for pid in pids:  # as systemd does
            os.kill(pid, signal.SIGTERM)
        wait_until(lambda: group.log().count("requests in progress: 1") == 2, GEO_TIMEOUT)
        for connection in reversed(running):
            connection.send(b"data")
            assert connection.getresponse().status == 200
        assert group.process.wait(GEO_TIMEOUT) == 0
    assert read(s3, **at) == b"data"


@full
def test_a_gateway_stops_with_an_error_when_a_worker_dies(seoul):
    with GatewayProcess(seoul, "--workers", 2) as group:
        group.STATUSES = (1,)
        os.kill(forked_worker(group), signal.SIGKILL)
        group.process.wait(GEO_TIMEOUT)
        assert "was killed by signal 9" in group.log()


@pytest.mark.parametrize(
    "mebibytes", [pytest.param(384, marks=full), pytest.param(5120, marks=pytest.mark.slow)]
)
def test_memory_does_not_grow_with_the_object(seoul, admin, at, mebibytes):
    def peak():
        status = Path(f"/proc/{fresh.process.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) >> 10

    filler = random.Random(3).randbytes(MIB - 4)
    with GatewayProcess(seoul) as fresh:
        client, before = fresh.client(admin), peak()
        with uploading(client, at, mebibytes * MIB) as connection:
            for number in range(mebibytes):
                connection.send(number.to_bytes(4) + filler)
            assert connection.getresponse().status == 200
        body = client.get_object(**at)["Body"]
        for number in range(mebibytes):
            assert body.read(MIB) == number.to_bytes(4) + filler
        print(f"{mebibytes} MiB: {before} MiB of memory at the start, {peak()} MiB at the peak")
        assert peak() - before < 300


def test_the_gateway_exports_metrics(s3, gateway):
    with refused(404, "NoSuchBucket"):
        s3.get_bucket_location(Bucket="missing")
    url = re.search(r"metrics are at (\S+)", gateway.log())[1]
    page = httpx.get(url, trust_env=False, timeout=GEO_TIMEOUT).text
    assert 'dfs_s3_requests_total{operation="GetBucketLocation",status="404"} 1.0' in page


@full
def test_unusable_options_are_explained(seoul, gateway):
    assert "cannot listen" in seoul.refused("s3", "serve", "--listen", urlsplit(gateway.url).port)
    add_user(seoul, "plain")
    restricted = "--cluster", seoul.dir / "plain.dfs"
    assert "operator access" in seoul.refused("s3", "serve", "--listen", 0, *restricted)


@full
def test_the_gateway_outlasts_an_outage(s3, seoul, admin, at):
    with GatewayProcess(seoul, env={"DFS_TIMEOUT": "3"}) as impatient:
        client = impatient.client(admin)
        wait_until(lambda: succeeds(client.put_object, **at, Body=b"before"), GEO_TIMEOUT)
        seoul.kill("node1")
        try:
            with refused(503, "ServiceUnavailable"):
                client.get_object(**at)
        finally:
            seoul.up()
        copy = at | {"Key": "copy"}
        wait_until(lambda: succeeds(client.copy_object, **copy, CopySource=at), GEO_TIMEOUT)
    assert seoul.dfs("cat", f"{at['Bucket']}:/copy").stdout == "before"
