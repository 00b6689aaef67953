"""Decides which user sent a request, and what that user may do.

The gateway has operator access to the cluster, so no daemon repeats these checks.
"""

import base64
import contextlib
import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NoReturn

import trio

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.admin.access.key_use import KeyUseRecorder
from dfs.auth.access_keys import AccessKey
from dfs.auth.audit import AuditLog
from dfs.auth.grants import Grants
from dfs.client.connect import Cluster
from dfs.cluster.keyspaces import Keyspace
from dfs.errors import DfsError
from dfs.gateway.key_cache import UNREADABLE
from dfs.kvgateway.errors import KvHttpError
from dfs.kvgateway.known_keys import KnownAccessKeys

LOOKUP_TIMEOUT = 6.0  # seconds for each record, of which a quorum gets a quarter
_WRONG_KEY = "The access key does not exist, or its secret is wrong."


@dataclass(frozen=True, slots=True)
class KvCaller:
    """The authenticated sender of one request. An `action` is the name of a route."""

    access_key: AccessKey
    grants: Grants
    peer: str
    audit: AuditLog | None

    def require(self, action: str, key: bytes, *, write: bool) -> None:
        """Raise `KvHttpError` unless the user may use a key, or all keys with this prefix."""
        if not self.grants.admin and (why := self.grants.refuses_key(key, write=write)):
            self.refuse(action, key, why)

    def may_see(self, keyspace: Keyspace) -> bool:
        """Whether the user may read some key of a keyspace."""
        return self.grants.admin or any(map(keyspace.overlaps, self.grants.readable_keys))

    def may_read_all(self, prefix: bytes) -> bool:
        """Whether the user may read every key with a prefix."""
        return self.grants.admin or not self.grants.refuses_key(prefix, write=False)

    def refuse(self, action: str, key: bytes, why: str) -> NoReturn:
        """Audit a refusal, and raise it."""
        user = self.access_key.user
        name = key.decode(errors="backslashreplace")
        if self.audit is not None:
            what = {"refused": f"kv-http.{action}", "name": name, "access_key": self.access_key.id}
            self.audit.write(f"user {user}", self.peer, what)
        raise KvHttpError("access_denied", f"User {user} may not {action} {name!r:.80}: {why}.")


class BasicAuthenticator:
    """Authenticates the requests of one gateway."""

    def __init__(self, cluster: Cluster, timeout: float, audit: AuditLog | None = None) -> None:
        """`cluster` must be connected with operator access."""
        self._clock = cluster.clock
        # Keyspaces stay writable on the smaller side of a partition, so one replica must suffice.
        store = AccessKeyStore(cluster, min(timeout, LOOKUP_TIMEOUT), without_quorum=True)
        self.keys = KnownAccessKeys(store, cluster.clock)
        self._key_use = KeyUseRecorder(cluster)
        self._audit = audit

    async def run(self) -> None:
        """Keep the known access keys current and record their use, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._key_use.run)
            await self.keys.run()

    async def authenticate(self, headers: Mapping[str, str], peer: str) -> KvCaller:
        """Return the sender of a request; raises `KvHttpError`.

        Failures are audited only for existing keys, so that port scanners cannot fill the log.
        """
        key_id, secret = _credentials(headers.get("authorization", ""))
        try:
            found = await self.keys.lookup(key_id)
        except DfsError as e:
            raise KvHttpError("unavailable", UNREADABLE) from e
        if found is None:
            raise KvHttpError("unauthenticated", _WRONG_KEY)
        key, grants = found
        state = key.state(grants, self._clock.time_ns())
        if not hmac.compare_digest(secret, key.secret.encode()):
            error = KvHttpError("unauthenticated", _WRONG_KEY)
        elif grants is None or state == "revoked":
            error = KvHttpError(
                "unauthenticated",
                f"The access key is revoked, because user {key.user} was deleted or got a new"
                " credential. Create another key with `dfs user key add`.",
            )
        elif state == "expired":
            error = KvHttpError(
                "access_denied",
                f"The grants of user {key.user} have expired. Extend them with `dfs user grant`.",
            )
        else:
            self._key_use.note(key, peer)
            return KvCaller(key, grants, peer, self._audit)
        if self._audit is not None:
            what = {"refused": "kv-http.authenticate", "access_key": key.id, "error": error.code}
            self._audit.write("unauthenticated", peer, what)
        raise error


def refuse_cross_site(headers: Mapping[str, str]) -> None:
    """Raise `KvHttpError` if a browser sends a request on behalf of another origin's page.

    A browser adds cached Basic credentials even to a form that a foreign page submits.
    """
    if (site := headers.get("sec-fetch-site")) is not None:
        allowed = site in ("same-origin", "none")
    else:  # Browsers omit that header over plain HTTP.
        origin = headers.get("origin")
        host = headers.get("host", "")
        allowed = origin in (None, f"http://{host}", f"https://{host}")
    if not allowed:
        raise KvHttpError("cross_site_request", "A web page of another origin may not write keys.")


def _credentials(authorization: str) -> tuple[str, bytes]:
    scheme, _, encoded = authorization.partition(" ")
    with contextlib.suppress(ValueError):
        key_id, colon, secret = base64.b64decode(encoded.strip(), validate=True).partition(b":")
        if scheme.lower() == "basic" and colon:
            return key_id.decode(), secret
    raise KvHttpError(
        "unauthenticated",
        "Send an access key as Basic authentication, with its ID as the user name and its secret"
        " as the password. `dfs user key add` creates one.",
    )
