"""What an operation receives and returns."""

import contextlib
import enum
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field

from dfs.base.codec import Buffer
from dfs.client.registry import SEALED_KEY, VolumeInfo
from dfs.s3.auth.body import VerifiedBody
from dfs.s3.auth.gate import S3Caller
from dfs.s3.documents import MAX_DOCUMENT, XML_TYPE, XmlChildren, document
from dfs.s3.errors import S3Error
from dfs.s3.operations.conditions import check_copy_source
from dfs.s3.request import S3Request
from dfs.s3.settings import GatewaySettings
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.reading import OpenObject
from dfs.s3.volumes import GatewayVolumes

ENCRYPTION = "x-amz-server-side-encryption"
ENCRYPTION_METHOD = "aws:kms"  # the method for which clients know that an ETag is not an MD5 digest


class RequiredGrant(enum.Enum):
    """What the user needs for an operation."""

    NONE = enum.auto()  # a valid key
    READ = enum.auto()
    WRITE = enum.auto()
    CREATE = enum.auto()  # WRITE if the volume exists, and otherwise ADMIN
    ADMIN = enum.auto()


@dataclass(frozen=True, slots=True)
class S3Response:
    """The result of a successful operation."""

    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | AsyncIterator[Buffer] = b""


def xml_response(root: str, content: Mapping[str, XmlChildren] | str) -> S3Response:
    """A response with an XML `document`."""
    return S3Response(200, dict(XML_TYPE), document(root, content))


@dataclass(slots=True)
class S3Call:
    """An authenticated request, and the only way from an operation to a bucket."""

    action: str
    request: S3Request
    caller: S3Caller
    _body: AsyncIterator[bytes]
    volumes: GatewayVolumes
    settings: GatewaySettings
    resources: contextlib.AsyncExitStack  # released after the response was sent
    volume: VolumeInfo | None = None  # set by `authorize`
    _write: bool = False

    @property
    def region(self) -> str:
        """The region that buckets report."""
        return self.settings.region

    @property
    def encrypted(self) -> bool:
        """Whether the request's volume is encrypted."""
        return bool(self.existing_volume().params.get(SEALED_KEY))

    def encryption_headers(self) -> dict[str, str]:
        """The headers that declare encryption. Raises `S3Error` if a request for it is not met."""
        encrypted = bool(self.request.key) and self.encrypted
        wanted = self.request.headers.get(ENCRYPTION)
        if wanted not in (None, "AES256", ENCRYPTION_METHOD):
            raise S3Error("NotImplemented", f"{ENCRYPTION} must be AES256 or {ENCRYPTION_METHOD}.")
        if wanted and not encrypted:
            raise S3Error(
                "NotImplemented",
                f"The request asks for encryption, but volume {self.request.bucket} is not"
                " encrypted. Use a volume from `dfs volume create --encrypt`.",
            )
        return {ENCRYPTION: ENCRYPTION_METHOD} if encrypted else {}

    async def authorize(self, grant: RequiredGrant) -> None:
        """Raise `S3Error` unless the user has this grant for the request's bucket."""
        if grant is RequiredGrant.NONE:
            return
        if grant is RequiredGrant.ADMIN:
            self.caller.require_admin(self.action, self.request.bucket)
        if grant is RequiredGrant.CREATE:  # another client may have just deleted the volume
            await self.volumes.forget(self.request.bucket)
        self._write = grant is not RequiredGrant.READ
        self.volume = await self._granted(self.request.bucket, write=self._write)
        if grant is not RequiredGrant.CREATE:
            self.existing_volume()

    def existing_volume(self) -> VolumeInfo:
        """The volume for which the request was authorized."""
        return _existing(self.volume, self.request.bucket)

    async def bucket(self) -> Bucket:
        """Open the request's bucket."""
        using = self.volumes.use(self.existing_volume(), write=self._write)
        return await self.resources.enter_async_context(using)

    async def copy_source(self) -> OpenObject:
        """Open the source of a copy, if the user may read it and its conditions hold."""
        name, key = self.request.copy_source()
        volume = _existing(await self._granted(name, write=False), name)
        bucket = await self.resources.enter_async_context(self.volumes.use(volume, write=False))
        try:
            source = await self.resources.enter_async_context(bucket.open(key))
        except S3Error as e:
            _, literal = self.request.copy_source(plus=b"+")  # COMPAT(0.3): it read `+` as itself
            if e.code != "NoSuchKey" or literal == key:
                raise
            source = await self.resources.enter_async_context(bucket.open(literal))
        check_copy_source(self.request.headers, source.info)
        return source

    def data(self) -> VerifiedBody:
        """The body of an operation that stores it."""
        framing = self.request.headers.keys() & {"content-length", "transfer-encoding"}
        if not (framing or self.request.form):
            raise S3Error("MissingContentLength", "An upload needs a Content-Length header.")
        return self.caller.body(self._body)

    async def read_document(self, *, checksums: bool = True) -> bytes:
        """The verified body of an operation that takes XML."""
        return await self.caller.body(self._body, checksums=checksums).read(MAX_DOCUMENT)

    async def _granted(self, name: str, *, write: bool) -> VolumeInfo | None:
        volume = await self.volumes.find(name)
        self.caller.require(self.action, name, volume.volume_id if volume else None, write=write)
        return volume


def _existing(volume: VolumeInfo | None, name: str) -> VolumeInfo:
    if volume is None:
        raise S3Error("NoSuchBucket", f"No volume is named {name}.")
    return volume
