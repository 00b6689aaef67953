"""The keys that a scan asks for, and their direction."""

from typing import NamedTuple

from dfs.client.kv import MAX_KEY, as_bytes
from dfs.cluster.keyspaces import Keyspace
from dfs.errors import InvalidArgument


class KeyRange(NamedTuple):
    """The keys with a prefix, from `start` up to but excluding `end`. None is no bound."""

    prefix: bytes
    start: bytes | None
    end: bytes | None
    reverse: bool

    @classmethod
    def of(cls, prefix: bytes, start: bytes | None, end: bytes | None, reverse: bool) -> KeyRange:
        """Check the arguments of a scan. Raises `InvalidArgument`.

        The prefix is extended to what both bounds begin with, since every key between them does so
        too. That prefix selects the partition, and a user's grant must cover it.
        """
        prefix = _checked(prefix, "prefix")
        start = None if start is None else _bound(start, "start", prefix)
        end = None if end is None else _bound(end, "end", prefix)
        if start is not None and end is not None:
            if start > end:
                raise InvalidArgument(
                    f"the start {start!r:.60} is above the end {end!r:.60}: swap them, because the"
                    " start is the lower bound in either direction"
                )
            prefix = _shared_prefix(start, end)
        return cls(prefix, start, end, bool(reverse))

    @property
    def needs_order(self) -> bool:
        """Whether this is more than a scan of a prefix."""
        return self.reverse or self.start is not None or self.end is not None

    def refusal(self, keyspace: Keyspace | None) -> InvalidArgument:
        """The error if the range is not within one group. `keyspace` is that of the prefix."""
        if keyspace is None or not keyspace.separator:
            return InvalidArgument(
                "a scan with a start, an end or in reverse must stay within one group of an ordered"
                f" keyspace, but the prefix {self.prefix!r:.60} is in none: name the group as the"
                " prefix, or see `dfs kv create --separator`"
            )
        example = keyspace.prefix + b"NAME" + keyspace.separator
        return InvalidArgument(
            f"keyspace {keyspace.name} orders keys only within a group, but the prefix"
            f" {self.prefix!r:.60} spans several: give a prefix such as {example!r}, or two bounds"
            " that begin with it"
        )


def _bound(key: bytes, what: str, prefix: bytes) -> bytes:
    """A bound outside the prefix would select all of its keys or none."""
    key = _checked(key, what)
    if not key.startswith(prefix):
        raise InvalidArgument(
            f"the {what} {key!r} does not begin with the prefix {prefix!r}: a bound is a whole key,"
            f" so use {prefix + key!r}, or omit the {what}"
        )
    return key


def _checked(data: bytes, what: str) -> bytes:
    data = as_bytes(data, what)
    if len(data) > MAX_KEY:
        raise InvalidArgument(f"the {what} must be at most {MAX_KEY} bytes, not {len(data)}")
    return data


def _shared_prefix(first: bytes, second: bytes) -> bytes:
    for index, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return first[:index]
    return first[: len(second)]
