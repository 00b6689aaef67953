"""The position of a scan between two pages."""

from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.errors import InvalidArgument, RemoteProtocolError


class ScanCursor(NamedTuple):
    """A scan visits the plain keys, and then each keyspace in the order of their prefixes.

    - `part`: the prefix of the keyspace, or b"" for the plain keys.
    - `after`: the position within the part, or b"" if the scan has not begun it.
    - `keyspace`: the ID of a keyspace that the scan has begun, or b"". Without it, the next page
      could not tell the end of the keyspace from its drop, or would continue in its successor.
    """

    part: bytes = b""
    after: bytes = b""
    keyspace: bytes = b""

    def encode(self) -> bytes:
        """The opaque form for callers."""
        # COMPAT(0.4): its gateways continue any cursor that unpacks to a pair, as a map's keys do.
        return pack({self.part: None, self.after: self.keyspace} if self.keyspace else self[:2])

    @classmethod
    def decode(cls, data: bytes) -> ScanCursor:
        """The reverse of `encode`, and the beginning for b"". Raises `InvalidArgument`."""
        try:
            fields = unpack(data) if data else (b"", b"")
        except (RemoteProtocolError, TypeError, ValueError) as e:
            raise not_a_cursor() from e
        match [*fields.items()] if isinstance(fields, dict) else fields:
            case (bytes() as part, bytes() as after):
                return cls(part, after)
            case [(bytes() as part, None), (bytes() as after, bytes() as keyspace)]:
                return cls(part, after, keyspace)
            case [(bytes() as both, bytes() as keyspace)]:
                return cls(both, both, keyspace)
        raise not_a_cursor()


def not_a_cursor() -> InvalidArgument:
    """The error for a cursor that this scan has not returned."""
    return InvalidArgument("not a cursor: pass the cursor that the previous page returned")
