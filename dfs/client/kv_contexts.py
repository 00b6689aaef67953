"""Ties the context of a KV entry to its key, which the nodes cannot verify.

The context of another key would supersede values that the caller has never read. A program
therefore gets a *sealed* context: a marker, a checksum of key and context, and the nodes' context.
The text form, for the command line, is the last two in base64.
"""

import base64

from dfs.base.codec import unpack
from dfs.base.hashing import digest_parts
from dfs.errors import InvalidArgument, RemoteProtocolError

_MARKER = b"K"  # A context of the nodes begins with its format number instead.
_CHECKSUM_SIZE = 6


def _checksum(key: bytes, context: bytes) -> bytes:
    return digest_parts(b"dfs kv context", len(key).to_bytes(2), key, context)[:_CHECKSUM_SIZE]


def seal(key: bytes, context: bytes) -> bytes:
    """Tie a context of the nodes to its key. The empty context is valid for every key."""
    return context and _MARKER + _checksum(key, context) + context


def unseal(key: bytes, sealed: bytes) -> bytes:
    """Return the context for the nodes. Raises `InvalidArgument` if it is that of another key."""
    if not sealed.startswith(_MARKER):  # COMPAT(0.3): a program may have stored a bare context
        return sealed
    context = sealed[1 + _CHECKSUM_SIZE :]
    if sealed != seal(key, context):
        raise InvalidArgument(
            f"the context does not belong to the key {key!r:.60}: pass the context that a get or"
            " put of this key returned"
        )
    return context


def covers(seen: bytes, context: bytes) -> bool:
    """Whether the nodes' context of a read includes every write of another of their contexts."""
    try:
        known, wanted = (dict(unpack(data[1:])) if data else {} for data in (seen, context))
        return all(time <= known.get(actor, 0) for actor, time in wanted.items())
    except RemoteProtocolError, TypeError, ValueError:
        return False


def to_text(key: bytes, sealed: bytes) -> str:
    """The text form of a sealed context."""
    context = unseal(key, sealed)
    return base64.urlsafe_b64encode(_checksum(key, context) + context).decode().rstrip("=")


def from_text(key: bytes, text: str) -> bytes | None:
    """The sealed context, or None if the text is no context of this key."""
    try:
        plain = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except ValueError:
        return None
    context = plain[_CHECKSUM_SIZE:]
    return seal(key, context) if plain[:_CHECKSUM_SIZE] == _checksum(key, context) else None
