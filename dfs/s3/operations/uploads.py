"""The operations of a multipart upload."""

from collections.abc import Mapping
from functools import partial
from xml.etree.ElementTree import Element

from dfs.s3.auth import checksums
from dfs.s3.documents import XmlFields, fields_of, moment, parse
from dfs.s3.errors import S3Error
from dfs.s3.operations.call import S3Call, S3Response, xml_response
from dfs.s3.operations.conditions import copy_range, quoted, unquoted, write_condition
from dfs.s3.operations.metadata import (
    CHECKSUM_ELEMENTS,
    CHECKSUM_HEADERS,
    COMPOSITE,
    FULL_OBJECT,
    checksum_type,
    from_fields,
    object_headers,
    to_fields,
)
from dfs.s3.request import parse_number
from dfs.s3.store.multipart import ChosenPart, PartInfo
from dfs.s3.store.records import UploadInfo


async def create_upload(call: S3Call) -> S3Response:
    """Begin an upload, which any gateway can continue."""
    request = call.request
    algorithm = request.headers.get("x-amz-checksum-algorithm", "").lower()
    kind = _choose_type(algorithm, request.headers.get("x-amz-checksum-type", ""))
    uploads = (await call.bucket()).uploads
    upload = await uploads.create(request.key, object_headers(request.headers), algorithm, kind)
    fields: XmlFields = {"Bucket": request.bucket, "Key": request.key, "UploadId": upload.id}
    response = xml_response("InitiateMultipartUploadResult", fields)
    if algorithm:
        response.headers["x-amz-checksum-algorithm"] = algorithm.upper()
        response.headers["x-amz-checksum-type"] = kind
    return response


async def upload_part(call: S3Call) -> S3Response:
    """Store a part, or replace it."""
    request = call.request
    number = call.request.number("partNumber", 0)
    body = call.data()
    uploads = (await call.bucket()).uploads
    part = await uploads.put_part(request.key, request.query["uploadId"], number, body)
    headers = {"ETag": quoted(part.etag), **to_fields(part.checksums, CHECKSUM_HEADERS)}
    return S3Response(200, headers)


async def copy_part(call: S3Call) -> S3Response:
    """Make a part from a range of an object."""
    request = call.request
    upload_id = call.request.query["uploadId"]
    uploads = (await call.bucket()).uploads
    source = await call.copy_source()
    if (await uploads.get(request.key, upload_id)).checksum_algorithm:
        raise S3Error(
            "NotImplemented",
            "Copied parts have no checksums: create the upload without a checksum algorithm.",
        )
    number = request.number("partNumber", 0)
    span = copy_range(request.headers, source.info)
    part = await uploads.copy_part(request.key, upload_id, number, source, *span)
    fields: XmlFields = {"ETag": quoted(part.etag), "LastModified": moment(part.mtime)}
    return xml_response("CopyPartResult", fields)


async def complete_upload(call: S3Call) -> S3Response:
    """Join parts into an object. The status is sent after the commit, so 200 means success."""
    request = call.request
    condition = write_condition(call.request.headers)
    body = await call.read_document(checksums=False)  # the headers describe the object
    parts = [_chosen_part(item) for item in parse(body, "CompleteMultipartUpload", "Part")]
    if not parts:
        raise S3Error("MalformedXML", "CompleteMultipartUpload needs at least one Part.")
    uploads = (await call.bucket()).uploads
    verify = partial(_verify_object, request.headers)
    info = await uploads.complete(request.key, request.query["uploadId"], parts, condition, verify)
    fields: XmlFields = {
        "Location": request.object_url,
        "Bucket": request.bucket,
        "Key": request.key,
        "ETag": quoted(info.etag),
        "ChecksumType": checksum_type(info.checksums),
        **to_fields(info.checksums, CHECKSUM_ELEMENTS),
    }
    return xml_response("CompleteMultipartUploadResult", fields)


async def abort_upload(call: S3Call) -> S3Response:
    """Discard an upload and its parts."""
    await (await call.bucket()).uploads.abort(call.request.key, call.request.query["uploadId"])
    return S3Response(204)


def _chosen_part(element: Element) -> ChosenPart:
    fields = fields_of(element, "PartNumber", "ETag", *CHECKSUM_ELEMENTS.values())
    if not {"PartNumber", "ETag"} <= fields.keys():
        raise S3Error("MalformedXML", "Each Part needs a PartNumber and an ETag.")
    number = parse_number("PartNumber", fields["PartNumber"].strip())
    return ChosenPart(number, unquoted(fields["ETag"]), from_fields(fields, CHECKSUM_ELEMENTS))


def _choose_type(algorithm: str, requested: str) -> str:
    """Validate the requested checksum type, or return the algorithm's default."""
    if not algorithm:
        possible = [""]
    elif algorithm not in checksums.ALGORITHMS:
        raise S3Error("NotImplemented", f"The checksum algorithm {algorithm} is not supported.")
    elif algorithm == "crc64nvme":
        possible = [FULL_OBJECT]
    else:
        possible = [COMPOSITE, FULL_OBJECT] if algorithm.startswith("crc") else [COMPOSITE]
    if requested and requested not in possible:
        raise S3Error("InvalidRequest", f"The checksum type {requested} needs another algorithm.")
    return requested or possible[0]


def _verify_object(
    headers: Mapping[str, str], upload: UploadInfo, parts: list[PartInfo]
) -> dict[str, str]:
    """Compute an object's checksums from its parts, and compare them with the request's."""
    size = str(sum(part.size for part in parts))
    if headers.get("x-amz-mp-object-size", size) != size:
        raise S3Error("InvalidRequest", f"x-amz-mp-object-size is wrong: the size is {size}.")
    kind = headers.get("x-amz-checksum-type", upload.checksum_type)
    if upload.checksum_type not in ("", kind):
        raise S3Error("BadDigest", f"The upload has the checksum type {upload.checksum_type}.")
    expected = from_fields(headers, CHECKSUM_HEADERS)
    computed = {}
    for name in {upload.checksum_algorithm, *expected} - {""}:
        if lacking := [part.number for part in parts if name not in part.checksums]:
            if name not in expected:
                continue  # encrypted volumes verify the checksums of parts, but do not keep them
            raise S3Error("InvalidRequest", f"Part {lacking[0]} has no {name} checksum.")
        if _choose_type(name, kind) == COMPOSITE:
            value = checksums.composite(name, [part.checksums[name] for part in parts])
        else:
            value = checksums.full_object(name, [(p.checksums[name], p.size) for p in parts])
        if expected.get(name, value) not in (value, value.partition("-")[0]):
            raise S3Error("BadDigest", f"The object's {name} checksum is {value}.")
        computed[name] = value
    return computed
