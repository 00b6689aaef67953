"""The keys and types of a volume's parameters.

The registry stores the parameters. The volume's GENESIS entry copies them, and every checkpoint
repeats that copy with the leader's additions. `dfs.volume.parameters` checks those that users set.
mypy refuses a key that is not declared here, also in `get` and `in`.
"""

from collections.abc import Mapping
from typing import Any, TypedDict, cast

from dfs.base.ids import SessionId

GrantFields = tuple[int, bool, int, int, int]  # one lock of a GRANTS entry
SpanFields = tuple[int, int, int]  # a `GrantedSpan` in a checkpoint
FinalCommitFields = tuple[bytes, tuple[int, int, tuple[bool, ...]]]  # a nonce, and a `LastCommit`

# These keys are not identifiers. `dfs.volume.lineage` decodes the second.
_OtherKeys = TypedDict("_OtherKeys", {"class": str, "dfs.restored": object}, total=False)


class VolumeParams(_OtherKeys, total=False):
    """The parameters of a volume. The map may also have labels that a program has added."""

    name: str
    created: int  # ns
    n: int  # the cluster's replication factor at that time
    w: int  # likewise its write quorum
    salt: bytes
    root: bytes  # the tree with which a clone begins
    secret: bytes  # the wrapped key of an encrypted volume
    compress: bool
    acls: bool
    chunk_size: int
    copies: int  # a `Redundancy`
    owner: tuple[int, int]
    block: str
    foreign: bool
    keyspace: bytes
    map: bytes  # only in the journal of cluster maps: the first map
    # COMPAT(0.3): it stored any value for these, so their readers check them.
    quota_bytes: int
    quota_inodes: int
    history: str
    history_minimum: str
    history_budget: int | str
    # A request for a new volume has these in place of `secret` and `copies`.
    encrypt: bool
    erasure: object
    # Each of these belongs to one feature, which decodes its value.
    history_expired: object  # `dfs.volume.retention`
    history_thinned: object
    history_longest: object
    history_first: object
    receiving: bytes  # `dfs.client.backup`
    received: Mapping[str, Any]
    pending: str
    settings: object  # only in the head of a backup stream
    erasure_coded: bool  # likewise
    geo: Mapping[str, Any] | None  # `dfs.client.volumes.links`
    copy_of: str
    csi: Mapping[str, Any]  # `dfs.csi.names`
    # The leader maintains the others, and `labels.py` lists them.
    round: int  # the GC cycle
    timeline: int
    watched: bool
    format_6: bool
    exclusive_client: bytes
    evicted: tuple[tuple[bytes, tuple[SessionId, ...]], ...]  # `grants/evictions.py`
    fenced_hosts: tuple[tuple[str, int, bool, tuple[SessionId, ...]], ...]  # `HostFence`
    leases: tuple[int, bool, tuple[tuple[SessionId, int, int, int, int], ...]]  # `LeaseTable.save`
    absences: tuple[  # `ClientAbsences.save`
        int,
        tuple[tuple[SessionId, int, int], ...],
        tuple[tuple[GrantFields, int], ...],
        tuple[SpanFields, ...],
    ]
    writers_checked: tuple[int, int]  # only in checkpoints; `grants/evictions.py`
    writers_known_after: int  # only in the reply to an exclusive open; likewise
    ended_exclusive: tuple[int, tuple[FinalCommitFields, ...]]  # `FinalCommits.save`
    spent_nonces: tuple[bytes, ...]  # only in checkpoints; `SpentNonces.save`
    final_commits: tuple[FinalCommitFields, ...]  # only in the reply to an exclusive open


def as_volume_params(params: Mapping[str, object]) -> VolumeParams:
    """Copy parameters that are already in their stored form, and give them their type."""
    return cast("VolumeParams", dict(params))
