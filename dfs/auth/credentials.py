"""Authentication between machines, with certificates from the cluster's own authority.

A *credential* is a file of three PEM blocks: a private key, its certificate, and the certificate of
the authority (`dfs.auth.authority`). Both ends of a connection present theirs. A certificate states
only an identity and never expires; the cluster stores rights and revocations. Neither an expiry
date nor a wrong clock can therefore stop a cluster.
"""

import logging
import os
import re
import ssl
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

from dfs.cluster.map import FIRST_OPERATOR, ClusterMap
from dfs.errors import ConfigError, Forbidden
from dfs.system import inputs, linux
from dfs.system.usertext import read_pem, variable
from dfs.system.vfs import pathcheck
from dfs.wire.arguments import CallerRole

log = logging.getLogger(__name__)

FILE = "credential.pem"  # beside a cluster file, and in the data directory of a daemon
LENIENT = "credential.lenient"  # while this file is beside it, plain connections are accepted
VARIABLE = "DFS_CREDENTIAL"  # names another file
NODE, OPERATOR, USER, STRANGER = "node", "operator", "user", "stranger"
_CERTIFICATE = re.compile("-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----\n", re.DOTALL)
# OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which `ssl` has no name.  Certificates are valid from the
# year 2000 on, and a machine without a battery for its clock starts in 1970.
_IGNORE_DATES = 0x200000
OPERATORS = CallerRole.OPERATOR | CallerRole.PROGRAM
_SENDERS = {
    # A node stores part of all data, and is also a client of the other nodes.
    NODE: CallerRole.ANYBODY,
    OPERATOR: OPERATORS,
    USER: CallerRole.PROGRAM,  # further restricted by `dfs.auth.grants`
    STRANGER: CallerRole.STRANGER,
}


class PeerIdentity(NamedTuple):
    """The authenticated identity of the other end of a connection."""

    kind: str
    # For a node, its ID in hex, which is what the map admits and bans. For a user, NAME/ID, where
    # ID identifies the credential.
    name: str

    @classmethod
    def of(cls, certificate: ssl._PeerCertRetDictType | None) -> PeerIdentity:
        """The identity in a verified certificate, or a stranger without one; raises `Forbidden`."""
        if not certificate:
            return cls(STRANGER, "")
        for names in certificate.get("subjectAltName", ()):
            scheme, _, rest = str(names[1]).partition(":")
            role, _, name = rest.partition(":")
            if (names[0], scheme) == ("URI", "dfs") and role in _SENDERS:
                return cls(role, unquote(name))
        raise Forbidden(
            "the certificate has a kind of identity that this version does not know: upgrade dfs"
        )

    def uri(self) -> str:
        """The URI that represents this identity in a certificate."""
        return f"dfs:{self.kind}:{quote(self.name, safe='')}"

    @property
    def senders(self) -> CallerRole:
        """The roles in which this peer may send requests."""
        return _SENDERS[self.kind]

    @property
    def operator_id(self) -> str:
        """The ID of an operator credential in hex, as the map lists it; "" for other peers."""
        return (self.name or FIRST_OPERATOR.hex()) if self.kind == OPERATOR else ""

    def is_replaced_by(self, new: PeerIdentity) -> bool:
        """Whether `new` is another credential of the operator, or of the same user."""
        if self.kind == new.kind == USER:
            return self != new and self.name.partition("/")[0] == new.name.partition("/")[0]
        return self.kind == new.kind and self.operator_id != new.operator_id

    def __str__(self) -> str:
        return f"{self.kind} {self.name}".strip()


RevocationCheck = Callable[[PeerIdentity], str]  # returns why the peer is revoked, or ""


def never_revoked(_peer: PeerIdentity) -> str:
    """The revocation check that accepts every certificate."""
    return ""


def revocation_reason(cluster: ClusterMap, peer: PeerIdentity) -> str:
    """Why the cluster map revokes the certificate of a peer; "" if it does not."""
    if peer.kind == NODE and any(node_id.hex() == peer.name for _, node_id in cluster.removed):
        return f"node {peer.name} was removed from the cluster permanently"
    if peer.kind == OPERATOR and peer.operator_id not in {good.hex() for good in cluster.operators}:
        return (
            "this operator credential was replaced (`dfs cluster credential rotate`): copy the new"
            " one, or create another on a node's machine"
        )
    return ""


class Credential:
    """A credential file and the TLS contexts made from it, for both ends of connections.

    Long-running programs pick up a replaced file through `refresh`.
    """

    def __init__(self, path: Path, *, everywhere: bool = False) -> None:
        """Read the file; raises `ConfigError`.

        With `everywhere`, local connections use TLS too, instead of relying on the kernel's user
        ID.
        """
        self.path: Path | None = path
        self.everywhere = everywhere
        self.stamp = _stamp(path)  # changes when the file is replaced
        # While credentials are rolled out (`dfs.daemon.credential_rollout`), plain connections are
        # accepted, and are made to peers that do not use TLS yet.
        self.lenient = pathcheck.exists(path.parent / LENIENT)
        try:
            blocks = _CERTIFICATE.findall(read_pem(path).decode())
        except OSError as e:
            raise ConfigError(f"credential {path} cannot be read: {e}") from e
        if len(blocks) != 2:
            raise ConfigError(
                f"credential {path} is damaged: it is truncated or is not a credential; copy it"
                " from a machine where it works"
            )
        self._authority = blocks[1]
        self.client  # noqa: B018 - raises now, and not as if nodes did not answer
        # `ssl` cannot parse a certificate of our own.  This is only a hint: servers check.
        self.is_user = PeerIdentity(USER, "").uri().encode() in ssl.PEM_cert_to_DER_cert(blocks[0])

    def refresh(self) -> None:
        """Reload the file if it has been replaced."""
        if self.path is None or _stamp(self.path) in (None, self.stamp):
            return
        try:
            newer = Credential(self.path, everywhere=self.everywhere)
        except ConfigError as e:
            log.warning("continuing with the previous credential: %s", e)
            return
        vars(self).pop("server", None)  # made from the old one
        vars(self).update(vars(newer))

    @classmethod
    def of_environment(cls) -> Credential | None:
        """The credential that `DFS_CREDENTIAL` names, if that variable is set."""
        path = variable(VARIABLE)
        return cls(Path(path)) if path else None

    @classmethod
    def beside(cls, file: Path) -> Credential | None:
        """The credential from the environment, or else a readable one beside `file`."""
        path = file.parent / FILE
        if (given := cls.of_environment()) is not None:
            return given
        if os.access(path, os.R_OK):
            return cls(path)
        log.debug("no credential: %s does not exist or is not readable by this user", path)
        return None

    @cached_property
    def client(self) -> ssl.SSLContext:
        """The TLS context for outgoing connections."""
        context = self._context(ssl.PROTOCOL_TLS_CLIENT)
        # Nodes are known by their certificates, whatever their addresses are.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED if self._authority else ssl.CERT_NONE
        return context

    def check_server(self, tls: ssl.SSLObject) -> PeerIdentity:
        """The node at the other end; raises `Forbidden` if the server is not a node."""
        peer = PeerIdentity.of(tls.getpeercert())
        if peer.kind != NODE:
            raise Forbidden(f"served by {peer}, which is not a node of the cluster")
        return peer

    @cached_property
    def server(self) -> ssl.SSLContext:
        """The TLS context for incoming connections."""
        context = self._context(ssl.PROTOCOL_TLS_SERVER)
        context.verify_mode = ssl.CERT_OPTIONAL  # a joining node has no certificate yet
        context.num_tickets = 0  # connections stay; none is resumed
        return context

    def _context(self, side: int) -> ssl.SSLContext:
        context = ssl.SSLContext(side)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_flags |= _IGNORE_DATES
        try:
            if self.path is not None:
                _load_key(context, self.path)
            if self._authority:
                context.load_verify_locations(cadata=self._authority)
        except (OSError, ValueError) as e:
            raise ConfigError(
                f"credential {self.path} is damaged ({e}): copy it from a machine where it works"
            ) from e
        return context


def lasting_path(cluster_file: Path) -> Path:
    """Return the absolute path under which a long-running program keeps a cluster file.

    Symbolic links stay, because kubelet updates a Secret by switching a link and deleting its old
    target. A link is followed only if the credential lies beside its target alone.
    """
    target = Path(os.path.realpath(cluster_file))
    if os.access(target.parent / FILE, os.R_OK) and not os.access(
        cluster_file.parent / FILE, os.R_OK
    ):
        return target
    return cluster_file.absolute()


def _load_key(context: ssl.SSLContext, path: Path) -> None:
    """Load a credential file, also one that an editor or a form has changed."""
    pem = read_pem(path)
    if b"\n" + pem in b"\n" + inputs.read_file(path, inputs.PEM_FILE):
        context.load_cert_chain(path)
        return
    # OpenSSL takes keys only from files, and a private key must not be left on a disk.
    with os.fdopen(linux.memfd_create("credential"), "wb", buffering=0) as memory:
        memory.write(pem)
        context.load_cert_chain(f"/proc/self/fd/{memory.fileno()}")


def _stamp(path: Path) -> tuple[int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_ino


class GuestCredential(Credential):
    """The credential of a joining machine: no key, and at most the authority's certificate."""

    def __init__(self, authority: str = "") -> None:
        """Without `authority` (PEM), no server is verified; then request only that certificate."""
        self.path = self.stamp = None
        self.everywhere = self.lenient = self.is_user = False
        self._authority = authority

    def check_server(self, tls: ssl.SSLObject) -> PeerIdentity:
        """See `Credential.check_server`."""
        return super().check_server(tls) if self._authority else PeerIdentity(STRANGER, "")
