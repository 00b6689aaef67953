"""The methods that issue and install credentials."""

from typing import Annotated, NamedTuple

from dfs.wire.arguments import text
from dfs.wire.fields import Bytes, Flag, Id, Seconds
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import ANYBODY, NODE, OPERATOR, STRANGER, Method, Permission


class AuthAuthorityReply(NamedTuple):
    certificate: bytes


AUTHORITY = Method(
    "auth.authority",
    NO_FIELDS,
    AuthAuthorityReply,
    senders=ANYBODY | STRANGER,
    repeatable=True,
    about='Returns the PEM certificate of the cluster\'s certificate authority (CA), or b"" if'
    " there is none. A joining machine compares it with its invitation.",
)


class AuthInviteRequest(NamedTuple):
    node_id: Id
    seconds: Seconds


class AuthTokenReply(NamedTuple):
    token: bytes


INVITE = Method(
    "auth.invite",
    AuthInviteRequest,
    AuthTokenReply,
    senders=OPERATOR | NODE,
    repeatable=True,
    audit=lambda request: {"node": request.node_id.hex()},
    about="Returns a token for joining as that node. It is valid once, at this metadata node only,"
    " until `seconds` have passed or the daemon restarts.",
)


class AuthKeyReply(NamedTuple):
    public_key: bytes


KEY = Method(
    "auth.key",
    NO_FIELDS,
    AuthKeyReply,
    senders=OPERATOR,
    repeatable=False,
    about="Generates a key pair in a daemon without a credential, and returns the public key"
    " (DER). Chunkservers serve it too. Errors: AlreadyExists.",
)


class AuthAdoptRequest(NamedTuple):
    certificates: Bytes


ADOPT = Method(
    "auth.adopt",
    AuthAdoptRequest,
    NO_FIELDS,
    senders=OPERATOR,
    repeatable=False,
    audit=lambda _: {},
    about="Installs the certificates for the key from `auth.key`. The daemon restarts with them,"
    " and still accepts plain connections. Chunkservers serve it too.",
)


class AuthKeepRequest(NamedTuple):
    authority: Bytes


KEEP = Method(
    "auth.keep",
    AuthKeepRequest,
    NO_FIELDS,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda _: {},
    about="Stores the key and certificate of the CA (PEM).",
)


class AuthPeersReply(NamedTuple):
    peers: tuple[str, ...]


PLAIN = Method(
    "auth.plain",
    NO_FIELDS,
    AuthPeersReply,
    senders=OPERATOR,
    repeatable=True,
    about="Lists the peers on other machines that are connected without a credential. Chunkservers"
    " serve it too.",
)


class AuthOutdatedRequest(NamedTuple):
    kind: Annotated[str, text(200)]
    name: Annotated[str, text(200)]
    only_list: Flag | None = None


OUTDATED = Method(
    "auth.outdated",
    AuthOutdatedRequest,
    AuthPeersReply,
    senders=OPERATOR,
    repeatable=True,
    about="Lists and disconnects the peers that have another valid credential of this operator or"
    " user identity. They read their credential files again when they reconnect. With"
    " `only_list`, they stay connected. Chunkservers serve it too.",
)


STRICT = Method(
    "auth.strict",
    NO_FIELDS,
    NO_FIELDS,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda _: {},
    about="The daemon restarts, and then accepts plain connections only from its own machine."
    " Chunkservers serve it too.",
)


class AuthCertifyRequest(NamedTuple):
    name: Annotated[str, text(256)]
    public_key: Bytes


class AuthCertificatesReply(NamedTuple):
    certificates: bytes


CERTIFY = Method(
    "auth.certify",
    AuthCertifyRequest,
    AuthCertificatesReply,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda request: {"user": request.name.partition("/")[0]},
    about="Issues PEM certificates for a user's public key (DER). `name` is the credential's"
    " NAME/ID.",
)


class AuthOperatorRequest(NamedTuple):
    id: Id
    public_key: Bytes


CERTIFY_OPERATOR = Method(
    "auth.operator",
    AuthOperatorRequest,
    AuthCertificatesReply,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda _: {},
    about="Issues PEM certificates for an operator's public key (DER). They become valid when the"
    " cluster map lists that ID.",
)


class AuthVolumeGrant(NamedTuple):
    name: str
    volume: bytes
    writes: bool


class AuthVolumesReply(NamedTuple):
    volumes: tuple[AuthVolumeGrant, ...] | None
    history: tuple[bytes, ...] | None = None


VOLUMES = Method(
    "auth.volumes",
    NO_FIELDS,
    AuthVolumesReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Returns the grants of the calling user. None means unrestricted access. `history` has"
    " the volumes whose restore points the user may read.",
)


TICKET = Method(
    "auth.ticket",
    NO_FIELDS,
    AuthTokenReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Returns a token that proves the caller's identity to a dashboard. It is valid once, at"
    " this metadata node only, for ten minutes or until the daemon restarts.",
)


class AuthRedeemRequest(NamedTuple):
    token: Bytes


class AuthRedeemReply(NamedTuple):
    identity: str


REDEEM = Method(
    "auth.redeem",
    AuthRedeemRequest,
    AuthRedeemReply,
    senders=OPERATOR,
    repeatable=False,
    about="Uses up a token of `auth.ticket` and returns its holder, such as `user NAME/ID`. Raises"
    " `NotFound`.",
)


class AuthJoinRequest(NamedTuple):
    token: Bytes
    public_key: Bytes


class AuthJoinReply(NamedTuple):
    certificates: bytes
    authority: bytes


JOIN = Method(
    "auth.join",
    AuthJoinRequest,
    AuthJoinReply,
    senders=ANYBODY | STRANGER,
    repeatable=False,
    audit=lambda _: {},
    about="Issues PEM certificates for the public key (DER) of an invited node. `authority` is the"
    ' key of the CA for a metadata node, and b"" otherwise. Errors: Forbidden.',
)
