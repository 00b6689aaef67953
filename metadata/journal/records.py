"""The records that a journal replica stores, and how its state is recovered from them.

Three records describe a replica completely (tuples, first field is the kind):

    (PROMISED, ballot)
        no lower ballot is answered any more
    (ENTRY, seq, ballot, prev_hash, payload, chosen)
        accepted at `ballot`, or known to be chosen
    (BASE, seq, hash, version, members, genesis, promised)
        everything up to `seq` is chosen and dropped; the config in force after it is repeated

A fourth record, `ENDED`, says that the volume is deleted.

An ENTRY that is not marked as chosen also promises its ballot. For each seq the last record counts.
`replay` does not depend on the order of different seqs, so the live records of an old segment may
be copied to the end of the log.
"""

from collections.abc import Callable, Iterable
from typing import Final, Literal, NamedTuple

from blake3 import blake3

from dfs.errors import Corrupt, RemoteProtocolError
from dfs.volume import entries
from dfs.volume.records.entry_types import ConfigEntry, GenesisEntry, typed_entry

Ballot = tuple[int, int]  # (round, node): compared as tuples
PromisedRecord = tuple[Literal[1], Ballot]
EntryRecord = tuple[Literal[2], int, Ballot, bytes, bytes, bool]
BaseRecord = tuple[Literal[3], int, bytes, int, tuple[int, ...], bytes, Ballot]
Record = PromisedRecord | EntryRecord | BaseRecord
UnreadEntry = tuple[Literal[2], int, Ballot, bytes, None, bool]  # an ENTRY without its payload

PROMISED: Final = 1
ENTRY: Final = 2
BASE: Final = 3
NO_BALLOT: Ballot = (0, 0)
NO_HASH = bytes(32)

# The fields of records, beginning with those of ENTRY. ENTRY and BASE share `F_SEQ`.
F_KIND: Final = 0
F_SEQ: Final = 1
F_BALLOT: Final = 2
F_PREV_HASH: Final = 3
F_PAYLOAD: Final = 4
F_CHOSEN: Final = 5
F_PROMISED_BALLOT: Final = 1  # of PROMISED
F_BASE_GENESIS: Final = 5
F_BASE_PROMISED: Final = 6

_SHORT_ARRAY = 0x90  # the upper four bits that begin a msgpack array of fewer than 16 fields


class JournalBase(NamedTuple):
    """The start of a trimmed journal: `seq` (0 if untrimmed), its chain hash, and the config."""

    seq: int
    hash: bytes
    version: int
    members: tuple[int, ...]
    genesis: bytes  # payload of the genesis entry; b"" only in a blank replica


BLANK = JournalBase(0, NO_HASH, 0, (), b"")

# The record of a deleted volume. It is the base of a blank replica, which is never written
# otherwise, so older releases read it as a blank replica.
ENDED: Record = (BASE, 0, b"", 0, (), b"", NO_BALLOT)


class AcceptedEntry(NamedTuple):
    """The entry accepted on top of the last chosen one, itself not known to be chosen."""

    ballot: Ballot
    payload: bytes
    hash: bytes


def chain(prev_hash: bytes, seq: int, payload: bytes) -> bytes:
    """Chain hash of entry `seq`: BLAKE3(prev_hash | seq as u64be | payload)."""
    h = blake3(prev_hash + seq.to_bytes(8, "big"))
    h.update(payload)
    return h.digest()


def config_of(payload: bytes) -> tuple[int, int, tuple[int, ...]] | None:
    """(kind, version, members) when the payload is a GENESIS or CONFIG entry, else None.

    Looks at three bytes first: an entry is a msgpack array of less than 16 fields that starts with
    its format version and kind, both under 128.
    """
    if len(payload) < 3 or payload[0] & 0xF0 != _SHORT_ARRAY or payload[1] != entries.VERSION:
        return None
    if payload[2] not in (entries.GENESIS, entries.CONFIG):
        return None
    try:
        stored = entries.decode(payload)
        entry = typed_entry(stored)
    except Corrupt, RemoteProtocolError:
        return None
    if not isinstance(entry, GenesisEntry | ConfigEntry):
        return None
    if isinstance(entry, ConfigEntry) and len(stored.body) > len(entry):
        return None  # Replicas of all releases must agree on which entries change the members.
    version: object = entry.version
    members: object = entry.members
    if not isinstance(version, int) or not isinstance(members, tuple) or not members:
        return None
    if not all(isinstance(m, int) for m in members) or len(set(members)) != len(members):
        return None
    return stored.kind, version, members


class RecoveredState:
    """The durable state from which a `PaxosReplica` starts; `log` holds the newest entries."""

    __slots__ = ("base", "chosen", "configs", "head", "log", "pending", "promised")

    def __init__(self) -> None:
        self.promised: Ballot = NO_BALLOT
        self.base: JournalBase = BLANK
        self.chosen = 0  # last seq known to be chosen
        self.head = NO_HASH  # chain hash of `chosen`
        self.pending: AcceptedEntry | None = None  # accepted at chosen + 1
        self.configs: list[tuple[int, int, tuple[int, ...]]] = []  # (seq, version, members)
        self.log: list[tuple[bytes, bytes]] = []  # (prev_hash, payload) up to chosen


def apply_config(
    configs: list[tuple[int, int, tuple[int, ...]]], seq: int, payload: bytes
) -> tuple[int, ...] | None:
    """Enter the config that entry `seq` may hold; return its members when it takes effect.

    A CONFIG counts only as the next version; every replica ignores any other one alike.
    """
    found = config_of(payload)
    if found is None:
        return None
    kind, version, members = found
    if (kind == entries.GENESIS) != (seq == 1):
        return None
    if kind == entries.CONFIG:
        if not configs:
            return None
        _, current_version, _ = configs[-1]
        if version != current_version + 1:
            return None
    configs.append((seq, version, members))
    return members


def replay(
    records: Iterable[Record | UnreadEntry],
    read: Callable[[int], tuple[bytes, bytes]] | None = None,
) -> RecoveredState:
    """Rebuild the state from records in the order of writing.

    With `read`, which returns (prev_hash, payload) of a seq, an entry's payload may be None. The
    state's `log` then begins at the last such entry, and otherwise right above the base.

    Raises `Corrupt` for a gap or a broken hash chain, which mean that durable records are missing.
    """
    state = RecoveredState()
    found: dict[int, EntryRecord | UnreadEntry] = {}
    for record in records:
        if record[F_KIND] == ENTRY:
            found[record[F_SEQ]] = record
            if not record[F_CHOSEN] and record[F_BALLOT] > state.promised:
                state.promised = record[F_BALLOT]
        elif record[F_KIND] == PROMISED:
            state.promised = max(state.promised, record[F_PROMISED_BALLOT])
        else:
            state.promised = max(state.promised, record[F_BASE_PROMISED])
            if record[F_SEQ] > state.base.seq:
                state.base = JournalBase(*record[F_SEQ:F_BASE_PROMISED])
    base = state.base
    state.chosen = base.seq
    state.head = base.hash
    if base.seq:
        state.configs.append((base.seq, base.version, base.members))
    live = sorted(seq for seq in found if seq > base.seq)
    for position, seq in enumerate(live, base.seq + 1):
        _, _, ballot, prev_hash, payload, chosen = found[seq]
        if seq != position:
            raise Corrupt(f"entries {position} to {seq - 1} are missing")
        if prev_hash != state.head:
            raise Corrupt(f"entry {seq} does not continue the hash chain")
        if payload is None:
            assert read is not None  # noqa: S101 - required for entries without a payload
            _, payload = read(seq)
            state.log.clear()
        entry_hash = chain(prev_hash, seq, payload)
        if seq == live[-1] and not chosen:
            state.pending = AcceptedEntry(ballot, payload, entry_hash)
            break
        # An entry that another was accepted on top of is chosen, marked or not.
        state.chosen = seq
        state.head = entry_hash
        state.log.append((prev_hash, payload))
        apply_config(state.configs, seq, payload)
        if seq == 1:
            state.base = base._replace(genesis=payload)
    return state
