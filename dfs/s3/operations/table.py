"""Every supported operation, with its route, its grant, and the options that it understands.

The options are an allowlist. An unknown parameter may select another operation, so that ignoring
it would turn `PUT /bucket/key?acl` into an overwrite. An unknown header may ask for a guarantee.
A header that is known to promise nothing is accepted everywhere.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from dfs.s3.errors import S3Error
from dfs.s3.form import RESULT_FIELDS
from dfs.s3.operations import buckets, configuration, listings, objects, uploads
from dfs.s3.operations.call import ENCRYPTION, RequiredGrant, S3Call, S3Response
from dfs.s3.operations.configuration import absent
from dfs.s3.operations.metadata import CHECKSUM_HEADERS, STANDARD_HEADERS, USER_PREFIX
from dfs.s3.request import S3Request


class S3Operation(NamedTuple):
    """One row of the table."""

    name: str
    route: str  # method, path, the selecting parameter, and "copy" (x-amz-copy-source) or "form"
    grant: RequiredGrant  # the source of a copy needs READ as well
    run: Callable[[S3Call], Awaitable[S3Response]]
    parameters: tuple[str, ...] = ()
    headers: tuple[str, ...] = ()

    @property
    def copies_data(self) -> bool:
        """Whether the time that it needs grows with the size of an object."""
        return self.route.endswith(" copy") or self.run is uploads.complete_upload


NONE, READ, WRITE = RequiredGrant.NONE, RequiredGrant.READ, RequiredGrant.WRITE
CREATE, ADMIN = RequiredGrant.CREATE, RequiredGrant.ADMIN

# Ceph's permission to list in any order, and requests for extra fields (`metadata` is MinIO's).
# Only listings accept them: in other services, `PUT /bucket/key?metadata` keeps the content.
_LISTING_HINTS = ("allow-unordered", "fetch-owner", "metadata")
_LISTING = ("prefix", "delimiter", "encoding-type", *_LISTING_HINTS)
_READ_PARAMETERS = ("partNumber", *(f"response-{name}" for name in STANDARD_HEADERS))
_IF_ETAG = ("if-match", "if-none-match")
_IF = (*_IF_ETAG, "if-modified-since", "if-unmodified-since")
_READ_HEADERS = (*_IF, "range", "if-range")
_SOURCE = ("x-amz-copy-source", *(f"x-amz-copy-source-{name}" for name in _IF))
_ALGORITHM, _TYPE = "x-amz-checksum-algorithm", "x-amz-checksum-type"
_BODY = ("x-amz-decoded-content-length", "x-amz-trailer", "x-amz-sdk-checksum-algorithm")
_CHECKED = (*_BODY, *CHECKSUM_HEADERS.values())

# fmt: off
OPERATIONS = (
    S3Operation("ListBuckets", "GET /", NONE, listings.list_buckets,
                ("prefix", "max-buckets", "continuation-token", *_LISTING_HINTS)),
    S3Operation("CreateBucket", "PUT /bucket", CREATE, buckets.create_bucket, (), _CHECKED),
    S3Operation("DeleteBucket", "DELETE /bucket", ADMIN, buckets.delete_bucket),
    S3Operation("HeadBucket", "HEAD /bucket", READ, buckets.head_bucket),
    S3Operation("GetBucketLocation", "GET /bucket?location", READ, buckets.get_location),
    S3Operation("GetBucketVersioning", "GET /bucket?versioning", READ, buckets.get_versioning),
    S3Operation("GetBucketAcl", "GET /bucket?acl", READ, configuration.get_acl),
    S3Operation("GetBucketCors", "GET /bucket?cors", READ, configuration.get_cors),
    S3Operation("GetBucketEncryption", "GET /bucket?encryption", READ,
                configuration.get_encryption),
    S3Operation("GetBucketLifecycleConfiguration", "GET /bucket?lifecycle", READ,
                absent("NoSuchLifecycleConfiguration", "lifecycle rules")),
    S3Operation("GetBucketPolicy", "GET /bucket?policy", READ,
                absent("NoSuchBucketPolicy", "policy")),
    S3Operation("GetBucketTagging", "GET /bucket?tagging", READ, absent("NoSuchTagSet", "tags")),
    S3Operation("GetObjectLockConfiguration", "GET /bucket?object-lock", READ,
                absent("ObjectLockConfigurationNotFoundError", "object lock")),
    S3Operation("ListObjectVersions", "GET /bucket?versions", READ, listings.list_versions,
                (*_LISTING, "max-keys", "key-marker", "version-id-marker")),
    S3Operation("ListObjects", "GET /bucket", READ, listings.list_objects,
                (*_LISTING, "max-keys", "marker")),
    S3Operation("ListObjectsV2", "GET /bucket?list-type", READ, listings.list_objects_v2,
                (*_LISTING, "max-keys", "continuation-token", "start-after")),
    S3Operation("HeadObject", "HEAD /bucket/key", READ, objects.head_object,
                _READ_PARAMETERS, _READ_HEADERS),
    S3Operation("GetObject", "GET /bucket/key", READ, objects.get_object,
                _READ_PARAMETERS, _READ_HEADERS),
    S3Operation("GetObjectTagging", "GET /bucket/key?tagging", READ, objects.get_tagging),
    S3Operation("GetObjectAcl", "GET /bucket/key?acl", READ, configuration.get_acl),
    S3Operation("PutObject", "PUT /bucket/key", WRITE, objects.put_object,
                (), (*_CHECKED, *_IF_ETAG, ENCRYPTION)),
    S3Operation("PostObject", "POST /bucket/key form", WRITE, objects.post_object,
                RESULT_FIELDS, (*CHECKSUM_HEADERS.values(), _ALGORITHM, ENCRYPTION)),
    S3Operation("CopyObject", "PUT /bucket/key copy", WRITE, objects.copy_object,
                (), (*_SOURCE, *_IF_ETAG, _ALGORITHM, ENCRYPTION)),
    S3Operation("DeleteObject", "DELETE /bucket/key", WRITE, objects.delete_object,
                (), ("if-match",)),
    S3Operation("DeleteObjects", "POST /bucket?delete", WRITE, objects.delete_objects,
                (), _CHECKED),
    S3Operation("CreateMultipartUpload", "POST /bucket/key?uploads", WRITE, uploads.create_upload,
                (), (_ALGORITHM, _TYPE, ENCRYPTION)),
    S3Operation("UploadPart", "PUT /bucket/key?uploadId", WRITE, uploads.upload_part,
                ("partNumber",), (*_CHECKED, _ALGORITHM, _TYPE, ENCRYPTION)),
    S3Operation("UploadPartCopy", "PUT /bucket/key?uploadId copy", WRITE, uploads.copy_part,
                ("partNumber",), (*_SOURCE, "x-amz-copy-source-range", ENCRYPTION)),
    S3Operation("CompleteMultipartUpload", "POST /bucket/key?uploadId", WRITE,
                uploads.complete_upload, (),
                (*_CHECKED, *_IF_ETAG, _ALGORITHM, _TYPE, ENCRYPTION, "x-amz-mp-object-size")),
    S3Operation("AbortMultipartUpload", "DELETE /bucket/key?uploadId", WRITE, uploads.abort_upload),
    S3Operation("ListParts", "GET /bucket/key?uploadId", READ, listings.list_parts,
                ("max-parts", "part-number-marker")),
    S3Operation("ListMultipartUploads", "GET /bucket?uploads", READ, listings.list_uploads,
                (*_LISTING, "max-uploads", "key-marker", "upload-id-marker")),
)
# fmt: on

_ROUTES = {operation.route: operation for operation in OPERATIONS}
_SELECTORS = {text.split()[1].partition("?")[2] for text in _ROUTES} - {""}
# The headers that change the meaning of a request. Proxies and libraries add many others.
_SIGNIFICANT = ("x-amz-", "if-", "range", "content-range")
_ALWAYS = ("x-amz-date", "x-amz-content-sha256", "x-amz-user-agent", "x-amz-api-version")
# Options that ask for optional extras, or that matter only to the operations that use them.
_HINTS = (
    "x-amz-bypass-governance-retention",  # no object is locked
    "x-amz-checksum-mode",
    "x-amz-metadata-directive",  # s3fs-fuse adds it to uploads, even to those that empty a file
    "x-amz-optional-object-attributes",
    "x-amz-request-payer",
    "x-amz-server-side-encryption-bucket-key-enabled",  # a way to save calls to a key service
    "x-amz-tagging-directive",  # no object has tags
)
# Options of unsupported features, with the values that ask for what the gateway does anyway.
_NEUTRAL = {
    "versionId": ("null",),
    "x-amz-acl": ("", "private", "bucket-owner-read", "bucket-owner-full-control"),
    "x-amz-bucket-object-lock-enabled": ("false",),
    "x-amz-object-annotation-directive": ("copy", "exclude"),  # no object has annotations
    "x-amz-object-lock-legal-hold": ("off",),
    "x-amz-object-ownership": ("bucketownerenforced",),
    "x-amz-security-token": ("",),
    # These classes differ from STANDARD only in price, or by promising less.
    "x-amz-storage-class": (
        "", "standard", "standard_ia", "onezone_ia", "intelligent_tiering", "reduced_redundancy",
    ),
    "x-amz-tagging": ("",),
    "x-amz-te": ("append-md5",),  # an offer of the Java SDK, which a server may decline
}  # fmt: skip


def route(request: S3Request) -> S3Operation:
    """The operation that a request asks for. Raises `S3Error` if any part is not supported."""
    path = "/bucket/key" if request.key else "/bucket" if request.bucket else "/"
    selectors = "".join(f"?{name}" for name in request.query if name in _SELECTORS)
    copy = " copy" if "x-amz-copy-source" in request.headers else ""
    wanted = f"{request.method} {path}{selectors}{copy}{' form' * request.form}"
    if (operation := _ROUTES.get(wanted)) is None:
        raise S3Error("NotImplemented", f"The gateway does not support {wanted}.")
    for name, value in request.query.items():
        label = name.startswith("x-") and not name.startswith("x-amz-")  # such as the SDKs' x-id
        if not (label or name in _SELECTORS or name in operation.parameters):
            _require_neutral("parameter", name, value, wanted)
    for name, value in request.headers.items():
        significant = name.startswith(_SIGNIFICANT) and not name.startswith(USER_PREFIX)
        if significant and name not in _ALWAYS and name not in operation.headers:
            _require_neutral("header", name, value, operation.name)
    return operation


def _require_neutral(kind: str, name: str, value: str, operation: str) -> None:
    if name not in _HINTS and value.lower() not in _NEUTRAL.get(name, ()):
        what = f"this value of the {kind}" if name in _NEUTRAL else f"the {kind}"
        raise S3Error(
            "NotImplemented", f"The gateway does not support {what} {name!r} in {operation}."
        )
