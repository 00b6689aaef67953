"""The encoding of a volume's journal entries.

An entry is the unit of consensus. The leader encodes it once, and the same bytes go to the
acceptors, the log files and the clients. It is a tuple that starts with
`(VERSION, kind, stamp_ns)`:

    DATA        (..., ((sid, no, results, effects), ...))  the effects of each session's accepted
                transactions, in order (`dfs.volume.effects`); results: one bool per transaction
    CONFIG      (..., version, members)            the node numbers of the journal's replicas
    SESSION     (..., sid, mode, nonce, name)      a session opens: "rw", "ro", or "rwx" (exclusive)
    CLOSE       (..., (sid, ...))                  sessions end, and with them their write lease
                (..., (sid,), -2, successor)       a session ends, and a successor replaces it
    MARK        (..., (), cycle)                   a restore point; a new GC cycle begins here
    FLUSH       (..., (), -1)                      sessions must commit their buffered changes
    EVICTION    (..., (), -3, (client, (sid, ...)))   a client is evicted (`grants/evictions.py`)
                (..., (), -3)                      nothing; only a leader of release 0.2 writes it
    SURVEY      (..., (), -4)                      sessions must describe their locks
    HOST FENCE  (..., (), -5, (host, seq, active, (sid, ...)))   see `grants/host_fences.py`
    WATCH       (..., (), -6)                      sets the parameter "watched"
    GRANTS      (..., (), -7, ((ino, flock, start, end, kind), ...))   locks were granted while a
                client was absent (`metadata/leader/locking/absences.py`)
    FORMAT      (..., (), -8, allowed)             sets the parameter "format_6"
    GENESIS     (..., params, version, members)    entry 1 of every journal; params: str -> value
    CHECKPOINT  (..., covered_seq, root, control)  the tree `root` holds all up to covered_seq;
                control: the leader's control state, so that a failover reads no tree. If its
                parameter "timeline" is this entry's number, the volume is rolled back to `root`
    DELEGATION  (..., epoch, sid or 0, closed)     the write lease on `/` goes to sid, or ends;
                closed: optionally the session that the revocation ends, whose successor is sid
                (..., epoch, 0, closed or 0, (sid, step, roots))   subtree leases of sid change
                (`dfs.volume.grants.leases`); closed: the predecessor whose leases sid inherits

The entries from MARK to FORMAT, and a succession, are encoded as CLOSE, so that older releases can
read them. The lease epoch grows with each grant, return, revocation and close of a holder.
`stamp_ns` is the leader's wall clock, adjusted to increase strictly along the journal.

Other modules build and read entries as the named tuples of `dfs.volume.records.entry_types`.
"""

from typing import Any, Final, NamedTuple

from dfs.base.codec import Buffer, pack, unpack
from dfs.errors import Corrupt

VERSION = 1
# The nonce prefix of sessions whose commits report a GC cycle (`metadata/gc/README.md`).
REPORTS_GC_CYCLE = b"rnd1"
# The prefix of sessions that also report their open orphans.
REPORTS_ORPHANS = REPORTS_GC_CYCLE + b"hld"
# The prefix of sessions that also take file locks and report them.
REPORTS_LOCKS = REPORTS_ORPHANS + b"2"
# Follows either prefix in sessions that respect shared leases (`metadata/leader/OPLOCKS.md`).
KNOWS_OPLOCKS = b"clm"
# A parameter of volumes whose inode numbers may be those of another cluster (`dfs/client/backup`).
FOREIGN: Final = "foreign"
DATA, CONFIG, SESSION, CLOSE, GENESIS, CHECKPOINT, DELEGATION = range(7)
FORMAT_6: Final = "format_6"  # the parameter that allows paged chunks
# Turns a session's ID into that of its placeholder, which no client uses. Real IDs have 39 bits.
PLACEHOLDER_BIT = 1 << 39
# Placeholders for a GC cycle in a request: the current cycle, the next cycle, and the current cycle
# with a new entry in any case.
SAME, NEXT, BARRIER = 0, -1, -2
JOURNALED = -3  # like SAME, but without the synced changes that only the intent log has yet
TIMELINE: Final = "timeline"  # the parameter that names the entry of the last rollback
OWNER_SEPARATOR = "\x1f"  # between the name of a session and its user, in the journal


class JournalEntry(NamedTuple):
    """An entry as it is stored. `entry_types.typed_entry` names the fields of its `body`."""

    kind: int
    stamp: int
    body: tuple[Any, ...]


def knows_oplocks(nonce: bytes) -> bool:
    """COMPAT(0.3): whether the session with this nonce respects shared leases."""
    return nonce.startswith((REPORTS_LOCKS + KNOWS_OPLOCKS, REPORTS_ORPHANS + KNOWS_OPLOCKS))


def encode(kind: int, stamp: int, *body: object) -> bytes:
    """Encode an entry."""
    return pack((VERSION, kind, stamp, *body))


def decode(data: Buffer) -> JournalEntry:
    """Decode an entry; raises `Corrupt` if it is malformed or of a newer version."""
    value = unpack(data)
    if not isinstance(value, tuple) or len(value) < 3 or value[0] != VERSION:
        raise Corrupt(f"not a journal entry of version {VERSION}: {bytes(data[:16])!r}...")
    kind = value[1]
    stamp = value[2]
    return JournalEntry(kind, stamp, value[3:])


def has_stamp(data: bytes, stamp: int) -> bool:
    """Whether an encoded entry has this timestamp, which follows three fields of one byte."""
    return data.startswith(pack(stamp), 3)
