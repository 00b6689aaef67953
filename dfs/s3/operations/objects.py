"""Operations that read, write, copy and delete objects."""

import contextlib
from email.utils import format_datetime
from urllib.parse import quote, urlencode

from dfs.s3.documents import XML_TYPE, XmlFields, document, fields_of, moment, parse
from dfs.s3.errors import S3Error
from dfs.s3.operations.call import S3Call, S3Response, xml_response
from dfs.s3.operations.conditions import is_modified, quoted, read_range, unquoted, write_condition
from dfs.s3.operations.media_types import guessed_headers
from dfs.s3.operations.metadata import (
    CHECKSUM_ELEMENTS,
    CHECKSUM_HEADERS,
    STANDARD_HEADERS,
    checksum_type,
    object_headers,
    to_fields,
)
from dfs.s3.request import S3Request, header_value
from dfs.s3.store.objects import Condition, ObjectInfo

MAX_DELETIONS = 1000


async def head_object(call: S3Call) -> S3Response:
    """Send the headers that GetObject would send."""
    info = await (await call.bucket()).head(call.request.key)
    status, headers, _ = _plan_read(call.request, info)
    return S3Response(status, headers)


async def get_object(call: S3Call) -> S3Response:
    """Stream one version of an object, or a range of it."""
    bucket = await call.bucket()
    # The body is sent after this function returns, so `call.resources` keeps the object open.
    source = await call.resources.enter_async_context(bucket.open(call.request.key))
    status, headers, span = _plan_read(call.request, source.info)
    blocks = await call.resources.enter_async_context(contextlib.aclosing(source.read(*span)))
    return S3Response(status, headers, blocks)


def _plan_read(request: S3Request, info: ObjectInfo) -> tuple[int, dict[str, str], tuple[int, int]]:
    """The status, the headers and the range of bytes that answer a read."""
    stored = object_headers(info.headers)
    for name in STANDARD_HEADERS:
        if (override := request.query.get(f"response-{name}")) is not None:
            stored[name] = header_value(f"response-{name}", override)
    if "content-type" not in stored:
        stored |= guessed_headers(info.key)
    modified = format_datetime(moment(info.mtime), usegmt=True)
    headers = {"ETag": quoted(info.etag), "Last-Modified": modified}
    if not is_modified(request.headers, info):
        caching = {name: stored[name] for name in ("cache-control", "expires") if name in stored}
        return 304, headers | caching, (0, 0)
    if "partNumber" in request.query:
        span = _part_range(request, info)
        if info.parts:
            headers["x-amz-mp-parts-count"] = str(len(info.parts))
    else:
        span = read_range(request.headers, info)
    start, end = span or (0, info.size)
    headers |= {**stored, "Accept-Ranges": "bytes", "Content-Length": str(end - start)}
    if span and start < end:
        return 206, headers | {"Content-Range": f"bytes {start}-{end - 1}/{info.size}"}, span
    if not span and request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        headers |= _checksum_headers(info)
    return 200, headers, (start, end)


def _part_range(request: S3Request, info: ObjectInfo) -> tuple[int, int] | None:
    number = request.number("partNumber", 0)
    sizes = info.parts or (info.size,)  # An object without recorded parts counts as one part.
    if "range" in request.headers:
        raise S3Error("InvalidRequest", "Send either Range or partNumber.")
    if not 1 <= number <= len(sizes):
        raise S3Error("InvalidPart", f"partNumber must be between 1 and {len(sizes)}.")
    return sum(sizes[: number - 1]), sum(sizes[:number])


def _checksum_headers(info: ObjectInfo) -> dict[str, str]:
    if (kind := checksum_type(info.checksums)) is None:
        return {}
    return {"x-amz-checksum-type": kind, **to_fields(info.checksums, CHECKSUM_HEADERS)}


async def get_tagging(call: S3Call) -> S3Response:
    """Report that an object has no tags. aws-cli asks before it copies a large object."""
    await (await call.bucket()).head(call.request.key)
    return xml_response("Tagging", {"TagSet": {}})


async def put_object(call: S3Call) -> S3Response:
    """Store an object. It appears only when the whole body has been verified."""
    request = call.request
    condition = write_condition(call.request.headers)
    body = call.data()
    bucket = await call.bucket()
    info = await bucket.put(request.key, body, object_headers(request.headers), condition)
    return S3Response(200, {"ETag": quoted(info.etag), **_checksum_headers(info)})


async def post_object(call: S3Call) -> S3Response:
    """Store the file of a form, and answer in the way that its fields choose."""
    request = call.request
    bucket = await call.bucket()
    info = await bucket.put(request.key, call.data(), object_headers(request.headers))
    etag = quoted(info.etag)
    url = request.object_url
    headers = {"ETag": etag, "Location": url, **_checksum_headers(info)}
    target = request.query.get("success_action_redirect") or request.query.get("redirect", "")
    if target.startswith(("http://", "https://")):
        page, mark, fragment = quote(target, safe="%/:?#[]@!$&'()*+,;=").partition("#")
        result = urlencode({"bucket": request.bucket, "key": request.key, "etag": etag})
        headers["Location"] = f"{page}{'&' if '?' in page else '?'}{result}{mark}{fragment}"
        return S3Response(303, headers)
    status = request.query.get("success_action_status")
    if status == "201":
        fields: XmlFields = {
            "Location": url,
            "Bucket": request.bucket,
            "Key": request.key,
            "ETag": etag,
        }
        return S3Response(201, headers | XML_TYPE, document("PostResponse", fields))
    return S3Response(200 if status == "200" else 204, headers)


async def copy_object(call: S3Call) -> S3Response:
    """Copy an object, or replace its metadata."""
    request = call.request
    condition = write_condition(call.request.headers)
    directive = request.headers.get("x-amz-metadata-directive", "COPY")
    if directive not in ("COPY", "REPLACE"):
        raise S3Error("InvalidArgument", "x-amz-metadata-directive must be COPY or REPLACE.")
    if directive == "COPY" and request.copy_source() == (request.bucket, request.key):
        raise S3Error("InvalidRequest", "A copy of an object to itself must replace its metadata.")
    bucket = await call.bucket()
    source = await call.copy_source()
    algorithm = request.headers.get("x-amz-checksum-algorithm", "").lower()
    if algorithm and algorithm not in source.info.checksums:
        raise S3Error("NotImplemented", "A copy cannot add a checksum that its source lacks.")
    # None keeps the headers of the source.
    headers = object_headers(request.headers) if directive == "REPLACE" else None
    info = await bucket.copy(source, request.key, headers, condition)
    fields: XmlFields = {"ETag": quoted(info.etag), "LastModified": moment(info.mtime)}
    return xml_response("CopyObjectResult", fields | to_fields(info.checksums, CHECKSUM_ELEMENTS))


async def delete_object(call: S3Call) -> S3Response:
    """Delete an object. A missing one is a success."""
    await (await call.bucket()).delete(call.request.key, write_condition(call.request.headers))
    return S3Response(204)


async def delete_objects(call: S3Call) -> S3Response:
    """Delete several objects, and report the result for each."""
    root = parse(await call.read_document(), "Delete", "Object", "Quiet")
    objects = [fields_of(item, "Key", "ETag", "VersionId") for item in root.findall("Object")]
    if not (1 <= len(objects) <= MAX_DELETIONS and all("Key" in item for item in objects)):
        raise S3Error("MalformedXML", f"Delete needs 1 to {MAX_DELETIONS} objects with a Key.")
    if any(item.get("VersionId", "") not in ("", "null") for item in objects):
        raise S3Error("NotImplemented", "Object versions are not supported.")
    deletions = [
        (item["Key"].encode(), Condition(unquoted(item["ETag"]) if "ETag" in item else None))
        for item in objects
    ]
    errors = await (await call.bucket()).delete_many(deletions)
    results = [(item["Key"], error) for item, error in zip(objects, errors, strict=True)]
    quiet = root.findtext("Quiet", "").strip().lower() in ("true", "1")
    fields: XmlFields = {
        "Deleted": [{"Key": key} for key, e in results if e is None and not quiet],
        "Error": [{"Key": key, "Code": e.code, "Message": e.message} for key, e in results if e],
    }
    return xml_response("DeleteResult", fields)
