"""Decides which user sent a request, and what that user may do.

The gateway has operator access to the cluster, so no daemon repeats these checks.
"""

from collections.abc import AsyncIterable, Callable, Mapping
from functools import partial
from typing import NoReturn

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.admin.access.key_use import KeyUseRecorder
from dfs.auth.access_keys import AccessKey
from dfs.auth.audit import AuditLog
from dfs.auth.grants import Grants
from dfs.client.connect import Cluster
from dfs.s3.auth import sigv4
from dfs.s3.auth.body import VerifiedBody
from dfs.s3.auth.checksums import HEADER_PREFIX
from dfs.s3.auth.form_policy import SizedBlocks, SizeRange, check_policy
from dfs.s3.auth.key_cache import AccessKeyCache
from dfs.s3.auth.request import RequestHead
from dfs.s3.errors import S3Error

# By default, the JavaScript SDK puts this CRC32 of no data into every URL for an upload.
_PLACEHOLDER = (f"{HEADER_PREFIX}crc32", "AAAAAA==")


class S3Caller:
    """The authenticated sender of one request. An `action` is an operation such as "GetObject"."""

    def __init__(
        self,
        head: RequestHead,
        chain: sigv4.SignatureChain,
        key: AccessKey,
        grants: Grants,
        audit: AuditLog | None,
    ) -> None:
        self.user = key.user
        self.admin = grants.admin
        self._sizes: SizeRange | None = None  # the limits that the policy of a form sets
        self._head = head
        self._chain = chain
        self._key_id = key.id
        self._volumes = grants.volumes
        self._audit = audit

    def may_read(self, volume_id: bytes) -> bool:
        """Whether the user has any access to a volume."""
        return self.admin or volume_id in self._volumes

    def require(self, action: str, bucket: str, volume_id: bytes | None, *, write: bool) -> None:
        """Raise `S3Error` unless the user may read or write a volume.

        `volume_id` is None if the bucket does not exist. A restricted user then gets the same
        answer as for another user's bucket.
        """
        if self.admin:
            return
        if volume_id is None or volume_id not in self._volumes:
            self._refuse(action, bucket, "has no grant for this bucket; see `dfs user grant`")
        _name, writable = self._volumes[volume_id]
        if write and not writable:
            self._refuse(action, bucket, "has a read-only grant for this bucket")

    def require_admin(self, action: str, bucket: str) -> None:
        """Raise `S3Error` unless the user has operator access."""
        if not self.admin:
            self._refuse(action, bucket, "was not created with `dfs user add --admin`")

    def require_policy(self, fields: Mapping[str, str], now: float) -> None:
        """Raise `S3Error` unless a form meets its policy, whose sizes then apply to the body."""
        try:
            self._sizes = check_policy(fields, now)
        except S3Error:
            self._log("refused", "PostObject", fields["bucket"])
            raise

    def record(self, action: str, bucket: str) -> None:
        """Write an administrative change to the audit log."""
        self._log("did", action, bucket)

    def body(self, source: AsyncIterable[bytes], *, checksums: bool = True) -> VerifiedBody:
        """Wrap the request's HTTP body; see `VerifiedBody`."""
        headers = self._head.headers | _checksums_in_url(self._head)
        if self._sizes is not None:
            source = SizedBlocks(source, self._sizes)
        return VerifiedBody(source, headers, self._chain, checksums=checksums)

    def _refuse(self, action: str, bucket: str, why: str) -> NoReturn:
        self._log("refused", action, bucket)
        raise S3Error("AccessDenied", f"{action} on {bucket!r} is denied: user {self.user} {why}.")

    def _log(self, outcome: str, action: str, bucket: str) -> None:
        if self._audit is not None:
            what = {outcome: f"s3.{action}", "name": bucket, "access_key": self._key_id}
            self._audit.write(f"user {self.user}", self._head.peer, what)


class Gatekeeper:
    """Authenticates the requests of one gateway."""

    def __init__(self, cluster: Cluster, audit: AuditLog | None = None) -> None:
        """`cluster` must be connected with operator access."""
        self._clock = cluster.clock
        self._keys = AccessKeyCache(AccessKeyStore(cluster), cluster.clock)
        self.key_use = KeyUseRecorder(cluster)
        self._audit = audit

    async def authenticate(self, head: RequestHead) -> S3Caller:
        """Return the sender of a request; raises `S3Error`."""
        stated = sigv4.parse(head, self._clock.time_ns() / 1e9)
        return await self._identify(head, stated, partial(sigv4.verify, head))

    async def authenticate_form(self, fields: Mapping[str, str], peer: str) -> S3Caller:
        """Return the signer of a form whose policy allows these fields; raises `S3Error`."""
        digests = [
            (name.encode(), value.encode())
            for name, value in fields.items()
            if name in ("content-md5", "x-amz-content-sha256") or name.startswith(HEADER_PREFIX)
        ]
        head = RequestHead("POST", b"", digests, peer)
        stated = sigv4.parse_form(fields)
        caller = await self._identify(head, stated, partial(sigv4.verify_form, fields))
        caller.require_policy(fields, self._clock.time_ns() / 1e9)
        return caller

    async def _identify(
        self,
        head: RequestHead,
        stated: sigv4.SignatureFields,
        verify: Callable[[sigv4.SignatureFields, str], sigv4.SignatureChain],
    ) -> S3Caller:
        """Failures are audited only for existing keys, so port scanners cannot fill the log."""
        now = self._clock.time_ns()
        key, grants = await self._keys.find(stated.key_id)
        try:
            chain = verify(stated, key.secret)
            grants = _current(key, grants, now)
        except S3Error as e:
            if self._audit is not None:
                what = {"refused": "s3.authenticate", "access_key": key.id, "error": e.code}
                self._audit.write("unauthenticated", head.peer, what)
            raise
        self.key_use.note(key, head.peer)
        return S3Caller(head, chain, key, grants, self._audit)


def _checksums_in_url(head: RequestHead) -> dict[str, str]:
    """Return the checksum headers that a presigner has moved into the query."""
    pairs = ((name.lower(), value) for name, value in head.query)
    return {k: v for k, v in pairs if k.startswith(HEADER_PREFIX) and (k, v) != _PLACEHOLDER}


def _current(key: AccessKey, grants: Grants | None, now: int) -> Grants:
    state = key.state(grants, now)
    if grants is None or state == "revoked":
        raise S3Error(
            "InvalidAccessKeyId",
            f"The access key is revoked, because user {key.user} was deleted or got a new"
            " credential. Create another key with `dfs user key add`.",
        )
    if state == "expired":
        raise S3Error(
            "AccessDenied",
            f"The grants of user {key.user} have expired. Extend them with `dfs user grant`.",
        )
    return grants
