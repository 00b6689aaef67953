"""The methods through which the replicas of a partition purge its tombstones."""

from typing import Annotated, NamedTuple

from dfs.wire.arguments import many
from dfs.wire.fields import Count
from dfs.wire.method import NODE, Method


class TombPrepareRequest(NamedTuple):
    from_node: Count
    partition: Count
    items: Annotated[tuple[tuple[bytes, bytes], ...], many("(row, register)")]


class TombPrepareReply(NamedTuple):
    digests: tuple[bytes, ...]


PREPARE = Method(
    "tomb.prepare",
    TombPrepareRequest,
    TombPrepareReply,
    senders=NODE,
    repeatable=True,
    about='Merges the items, and returns the value digest of each row, or b"" if the row is absent.'
    " The conditions of `tomb.purge` apply.",
)


class TombPurgeRequest(NamedTuple):
    from_node: Count
    partition: Count
    items: Annotated[tuple[tuple[bytes, bytes], ...], many("(row, value_digest)")]


class TombPurgeReply(NamedTuple):
    gone: tuple[bool, ...]


PURGE = Method(
    "tomb.purge",
    TombPurgeRequest,
    TombPurgeReply,
    senders=NODE,
    repeatable=True,
    about="Accepted only from the partition's first replica, and only if both nodes have the same"
    " stable map epoch. Errors: StaleEpoch.",
)
