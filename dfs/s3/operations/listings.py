"""Operations that list buckets, objects, uploads and parts, one page at a time."""

import base64
from collections.abc import Callable, Iterable
from urllib.parse import quote_from_bytes

from dfs.s3.documents import NOT_IN_XML, XmlFields, XmlText, XmlValue, elements, escape, moment
from dfs.s3.errors import S3Error
from dfs.s3.operations.call import S3Call, S3Response, xml_response
from dfs.s3.operations.conditions import quoted
from dfs.s3.operations.metadata import CHECKSUM_ELEMENTS, to_fields
from dfs.s3.request import S3Request
from dfs.s3.store.listing import ListedObject

MAX_PAGE = 1000
MAX_BUCKETS = 10_000
OWNER = {"ID": "dfs", "DisplayName": "dfs"}  # objects do not belong to users
_UPLOAD: XmlFields = {"Initiator": OWNER, "Owner": OWNER, "StorageClass": "STANDARD"}
_OWNED = elements({"Owner": OWNER})
_ONLY_VERSION = elements({"VersionId": "null", "IsLatest": True, "Owner": OWNER})


async def list_buckets(call: S3Call) -> S3Response:
    """List the volumes that the user may read."""
    query = call.request.query
    limit = call.request.number("max-buckets", MAX_BUCKETS)
    if not 1 <= limit <= MAX_BUCKETS:
        raise S3Error("InvalidArgument", f"max-buckets must be between 1 and {MAX_BUCKETS}.")
    found: list[XmlFields] = [
        {"Name": info.name, "CreationDate": moment(info.params.get("created", 0))}
        for info in await call.volumes.list()
        if call.caller.may_read(info.volume_id)
        and info.name.startswith(query.get("prefix", ""))
        and info.name > query.get("continuation-token", "")
    ]
    fields: XmlFields = {
        "Owner": OWNER,
        "Buckets": {"Bucket": [*found[:limit]]},
        "Prefix": query.get("prefix"),
        "ContinuationToken": found[limit - 1]["Name"] if len(found) > limit else None,
    }
    return xml_response("ListAllMyBucketsResult", fields)


async def list_objects(call: S3Call) -> S3Response:
    """List objects after a marker."""
    marker = call.request.key_parameter("marker")
    encode = _key_encoder(call.request)
    fields, _, last = await _object_page(call, marker, _OWNED)
    fields |= {"Marker": encode(marker), "NextMarker": last and encode(last)}
    prefix = call.request.query.get("prefix", "")
    if not NOT_IN_XML.search(prefix):
        fields["Prefix"] = prefix  # in this version, clients do not decode it
    return xml_response("ListBucketResult", fields)


async def list_objects_v2(call: S3Call) -> S3Response:
    """List objects after a continuation token, which is the last key and suits any gateway."""
    query = call.request.query
    start = call.request.key_parameter("start-after")
    if query["list-type"] != "2":
        raise S3Error("InvalidArgument", "list-type must be 2.")
    token = query.get("continuation-token")
    try:
        after = base64.b64decode(token, b"-_", validate=True) if token else start
    except ValueError as e:
        raise S3Error("InvalidArgument", "The continuation token is not from a listing.") from e
    fields, count, last = await _object_page(
        call, after, _OWNED * (query.get("fetch-owner") == "true")
    )
    fields |= {
        "KeyCount": count,
        "StartAfter": _key_encoder(call.request)(start) or None,
        "ContinuationToken": token,
        "NextContinuationToken": last and base64.urlsafe_b64encode(last),
    }
    return xml_response("ListBucketResult", fields)


async def list_versions(call: S3Call) -> S3Response:
    """List each object as its only version, `null`, as S3 does for a bucket without versioning."""
    marker = call.request.key_parameter("key-marker")
    encode = _key_encoder(call.request)
    version = call.request.query.get("version-id-marker", "")
    if version not in ("", "null"):
        raise S3Error("InvalidArgument", "version-id-marker must be null, the only version.")
    fields, _, last = await _object_page(call, marker, _ONLY_VERSION)
    fields |= {
        "Version": fields.pop("Contents"),
        "KeyMarker": encode(marker),
        "VersionIdMarker": version,
        "NextKeyMarker": last and encode(last),
        "NextVersionIdMarker": last and "null",
    }
    return xml_response("ListVersionsResult", fields)


async def _object_page(
    call: S3Call, after: bytes, extra: str
) -> tuple[XmlFields, int, bytes | None]:
    """The fields that all object listings share, the key count, and the key before the next page.

    `extra` is XML that is added to each object.
    """
    request = call.request
    encode = _key_encoder(call.request)
    prefix = request.key_parameter("prefix")
    delimiter = request.key_parameter("delimiter")
    limit = _page_size(request, "max-keys")
    page = await (await call.bucket()).list(prefix, delimiter, after, limit)
    fields: XmlFields = {
        "Name": request.bucket,
        "MaxKeys": limit,
        "IsTruncated": page.next_after is not None,
        "Contents": _object_rows(page.objects, encode, extra),
    }
    count = len(page.objects) + len(page.prefixes)
    return fields | _prefix_fields(request, page.prefixes), count, page.next_after


def _object_rows(
    objects: Iterable[ListedObject], encode: Callable[[bytes], str], extra: str
) -> list[XmlValue]:
    """Format each row at once, which is far cheaper than a mapping. ETags need no escaping."""
    times: dict[int, str] = {}  # by second, which neighbouring objects often share
    rows: list[XmlValue] = []
    for info in objects:
        if (modified := times.get(second := info.mtime // 10**9)) is None:
            modified = times[second] = elements({"LastModified": moment(info.mtime)})
        rows.append(
            XmlText(
                f"<Key>{escape(encode(info.key))}</Key>{modified}"
                f"<ETag>&quot;{info.etag}&quot;</ETag><Size>{info.size}</Size>"
                f"<StorageClass>STANDARD</StorageClass>{extra}"
            )
        )
    return rows


async def list_uploads(call: S3Call) -> S3Response:
    """List the multipart uploads in progress."""
    request = call.request
    encode = _key_encoder(call.request)
    prefix = request.key_parameter("prefix")
    delimiter = request.key_parameter("delimiter")
    key = request.key_parameter("key-marker")
    upload_id = request.query.get("upload-id-marker", "")
    limit = _page_size(request, "max-uploads")
    page = await (await call.bucket()).uploads.list(prefix, delimiter, key, upload_id, limit)
    next_key, next_id = page.next_after or (b"", "")
    fields: XmlFields = {
        "Bucket": request.bucket,
        "KeyMarker": encode(key),
        "UploadIdMarker": upload_id,
        "NextKeyMarker": encode(next_key),
        "NextUploadIdMarker": next_id,
        "MaxUploads": limit,
        "IsTruncated": page.next_after is not None,
        "Upload": [
            {"Key": encode(u.key), "UploadId": u.id, "Initiated": moment(u.initiated), **_UPLOAD}
            for u in page.uploads
        ],
        **_prefix_fields(request, page.prefixes),
    }
    return xml_response("ListMultipartUploadsResult", fields)


async def list_parts(call: S3Call) -> S3Response:
    """List the parts of one upload."""
    request = call.request
    upload_id = call.request.query["uploadId"]
    after = request.number("part-number-marker", 0)
    limit = _page_size(request, "max-parts")
    uploads = (await call.bucket()).uploads
    parts, truncated = await uploads.parts(request.key, upload_id, after, limit)
    fields: XmlFields = {
        "Bucket": request.bucket,
        "Key": request.key,
        "UploadId": upload_id,
        "PartNumberMarker": after,
        "NextPartNumberMarker": parts[-1].number if parts else after,
        "MaxParts": limit,
        "IsTruncated": truncated,
        "Part": [
            {
                "PartNumber": part.number,
                "LastModified": moment(part.mtime),
                "ETag": quoted(part.etag),
                "Size": part.size,
                **to_fields(part.checksums, CHECKSUM_ELEMENTS),
            }
            for part in parts
        ],
    }
    return xml_response("ListPartsResult", fields | _UPLOAD)


def _page_size(request: S3Request, name: str) -> int:
    return min(request.number(name, MAX_PAGE), MAX_PAGE)


def _prefix_fields(request: S3Request, prefixes: list[bytes]) -> XmlFields:
    encode = _key_encoder(request)
    return {
        "Prefix": encode(request.key_parameter("prefix")),
        "Delimiter": encode(request.key_parameter("delimiter")) or None,
        "EncodingType": request.query.get("encoding-type"),
        "CommonPrefixes": [{"Prefix": encode(prefix)} for prefix in prefixes],
    }


def _key_encoder(request: S3Request) -> Callable[[bytes], str]:
    encoding = request.query.get("encoding-type")
    if encoding not in (None, "url"):
        raise S3Error("InvalidArgument", "encoding-type must be url.")
    return quote_from_bytes if encoding else bytes.decode
