"""Access keys, with which users authenticate to the S3 gateway and the key-value gateway.

A key is the KV entry `access-key/ID` in the cluster's own namespace, which only operators and nodes
can read. Daemons store the entry without interpreting it. The entry contains the secret itself,
because verifying a SigV4 signature requires it. It also contains the ID of the user's credential,
so rotating the credential or deleting the user revokes the key without a second write.
"""

import base64
import re
import secrets
from dataclasses import dataclass, field
from typing import Literal

from dfs.auth.grants import Grants
from dfs.base.codec import pack, unpack
from dfs.errors import Corrupt, RemoteProtocolError

FORMAT = 1
PREFIX = b"access-key/"
USE_PREFIX = b"access-key-use/"  # see `dfs.admin.access.key_use`
KEY_ID = re.compile(r"DFSK[A-Z2-7]{16}")
KeyState = Literal["active", "expired", "revoked"]


@dataclass(frozen=True, slots=True)
class AccessKey:
    """An access key ID with its secret and its owner."""

    id: str
    secret: str = field(repr=False)
    user: str
    credential: bytes  # the ID of the user's credential when the key was created
    created: int  # ns of wall time

    @classmethod
    def generate(cls, user: str, credential: bytes, now: int) -> AccessKey:
        """Create a random key. It has the lengths of AWS keys, and needs no quoting anywhere."""
        key_id = "DFSK" + base64.b32encode(secrets.token_bytes(10)).decode()
        secret = base64.b32encode(secrets.token_bytes(25)).decode().lower()
        return cls(key_id, secret, user, credential, now)

    def encode(self) -> bytes:
        """Encode the value of the KV entry."""
        return pack((FORMAT, self.id, self.secret, self.user, self.credential, self.created))

    @classmethod
    def decode(cls, data: bytes) -> AccessKey:
        """Decode the value of the KV entry; raises `Corrupt`."""
        try:
            form, key_id, secret, user, credential, created, *_ = unpack(data)
        except (TypeError, ValueError, RemoteProtocolError) as e:
            raise Corrupt(f"the record of an access key is damaged: {e}") from e
        if form != FORMAT:
            raise Corrupt(f"the record of an access key has format {form}: upgrade dfs")
        return cls(key_id, secret, user, credential, created)

    def state(self, grants: Grants | None, now: int) -> KeyState:
        """Whether the key works at `now` (ns), given its user's current record, if any."""
        if grants is None or not grants.accepts(self.credential.hex()):
            return "revoked"
        return "expired" if 0 < grants.until < now else "active"
