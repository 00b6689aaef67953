"""The condition of a write to a strict keyspace."""

from typing import NamedTuple

from dfs.client.kv import as_bytes
from dfs.client.kv_contexts import seal, unseal
from dfs.errors import ConditionFailed, InvalidArgument

ANY_VERSION = "*"
_MARKER = b"V"  # begins the context of a strict key, whose rest is the version


class WriteCondition(NamedTuple):
    """The version that the key must have, `ANY_VERSION`, or "" if it must be absent."""

    version: str

    @classmethod
    def of(cls, if_version: str | None, *, if_absent: bool = False) -> WriteCondition | None:
        """The condition that a caller's arguments state. Raises `InvalidArgument`."""
        if if_version is None:
            return cls("") if if_absent else None
        if if_absent:
            raise InvalidArgument("a write cannot require both a version and an absent key")
        if not isinstance(if_version, str) or not if_version:
            raise InvalidArgument(f"{if_version!r:.60} is not a version: use one that a get gave")
        return cls(if_version)

    @classmethod
    def with_context(
        cls, given: WriteCondition | None, key: bytes, context: bytes | None
    ) -> WriteCondition | None:
        """Treat a context as a condition, since a strict key cannot keep both values."""
        if context is None:
            return given
        plain = unseal(key, as_bytes(context, "context"))
        if plain and not plain.startswith(_MARKER):
            raise InvalidArgument(f"the context is not one of the strict key {key!r:.60}")
        derived = cls(plain[1:].decode("latin-1"))
        if given not in (None, derived):
            raise InvalidArgument("the context contradicts the condition: pass only one of them")
        return derived

    def failure(self, key: bytes, version: str) -> ConditionFailed | None:
        """The error if the key has `version`, which is "" if it is absent."""
        if self.version == version or (version and self.version == ANY_VERSION):
            return None
        state = f"has the version {version}" if version else "has no value"
        return ConditionFailed(f"the key {key!r:.60} {state}, so nothing was written", version)


def context_of(key: bytes, version: str) -> bytes:
    """The context that stands for a version."""
    return seal(key, _MARKER + version.encode()) if version else b""
