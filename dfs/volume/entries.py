"""Journal entries of a volume: what they are made of and how they are encoded.

An entry is the unit of consensus; its bytes are encoded once, by the home that proposes it, and go
unchanged to the acceptors, into the log files and to every watching client.  Layout: a tuple that
starts with `(VERSION, kind, stamp_ns, ...)`:

    DATA        (..., ((sid, no, verdicts, effects), ...))  effects of the session's accepted
                transactions, in order, as in `dfs.volume.effects`; verdicts: one bool a transaction
    CONFIG      (..., version, members)            members: node numbers; journal membership
    SESSION     (..., sid, mode, nonce, name)      a session opens; mode "rw", "ro", or "rwx" for
                the only one that writes
    CLOSE       (..., (sid, ...))                  sessions end; the delegation ends with its holder
                (..., (sid,), -2, heir)            another one takes the place of one that ends; a
                plain CLOSE to programs that know no such thing
    MARK        (..., (), round)                   a state is kept, and the collector's round, if it
                is a new one, begins here; a CLOSE of nobody to programs that know no rounds
    FLUSH       (..., (), -1)                      sessions shall commit what they hold back; to
                programs that know no such thing a CLOSE of nobody
    GENESIS     (..., params, version, members)    seq 1 of every journal; params: map str -> value
    CHECKPOINT  (..., covered_seq, root, control)  the tree `root` holds all up to covered_seq;
                control: the home's control state at this entry: a take-over reads no tree.
                If its parameter "timeline" is the number of this very entry, the volume is rolled
                back: `root` is older, and nothing up to here is in it
    DELEGATION  (..., epoch, sid or 0, closed)     granted to sid, or returned / revoked;
                closed: the session that ends by being revoked, or absent; if it is granted at the
                same time, to who takes the place of that one

Each grant, return, revocation and close of the holder makes the delegation's epoch one higher.
`stamp_ns` is the proposer's wall clock, made to grow strictly along the journal.
"""

from typing import Any, NamedTuple

from dfs.base.codec import Buffer, pack, unpack
from dfs.base.ids import SessionId
from dfs.errors import Corrupt

VERSION = 1
# Nonces of sessions whose commits tell a round (`metadata/gc/README.md`) begin with this.
REPORTS_GC_CYCLE = b"rnd1"
# And those of sessions that also tell which files without a name they have open.
REPORTS_ORPHANS = REPORTS_GC_CYCLE + b"hld"
# And those that may lock files, too, and tell what they have (`dfs.metadata.leader.lock_service`).
REPORTS_LOCKS = REPORTS_ORPHANS + b"2"
# A parameter of volumes whose inode numbers may be those of another cluster (`dfs/client/backup`).
FOREIGN = "foreign"
DATA, CONFIG, SESSION, CLOSE, GENESIS, CHECKPOINT, DELEGATION = range(7)
MARK = FLUSH = CLOSE
FLUSH_BODY = ((), -1)
SUCCEEDED = -2  # where a MARK has its round
# What is asked for instead of a round: the one that is, the next one; and the one that is, but with
# an entry in any case.
SAME, NEXT, BARRIER = 0, -1, -2
TIMELINE = "timeline"  # the parameter that names the entry by which a volume was rolled back last


class JournalEntry(NamedTuple):
    """A decoded entry; `body` is the kind's own fields as listed in the module's docstring."""

    kind: int
    stamp: int
    body: tuple[Any, ...]


def encode(kind: int, stamp: int, *body: Any) -> bytes:
    """Encode an entry."""
    return pack((VERSION, kind, stamp, *body))


def decode(data: Buffer) -> JournalEntry:
    """Decode an entry; raises `Corrupt` when it is none of ours or of a newer version."""
    value = unpack(data)
    if not isinstance(value, tuple) or len(value) < 3 or value[0] != VERSION:
        raise Corrupt(f"not a journal entry of version {VERSION}: {bytes(data[:16])!r}...")
    return JournalEntry(value[1], value[2], value[3:])


def marked(entry: JournalEntry) -> int:
    """The round in a MARK; -1 for any other entry."""
    kind, _, body = entry
    return body[1] if kind == CLOSE and len(body) > 1 else -1


def flushes(entry: JournalEntry) -> bool:
    """Whether sessions shall commit what they hold back."""
    return entry.kind == FLUSH and entry.body == FLUSH_BODY


def rolls_back(entry: JournalEntry, seq: int) -> bool:
    """Whether entry `seq` replaces the volume's state by an older one."""
    return entry.kind == CHECKPOINT and entry.body[2][1].get(TIMELINE) == seq


def closed(entry: JournalEntry) -> tuple[SessionId, ...]:
    """Sessions that end with this entry."""
    kind, _, body = entry
    if kind == CLOSE:
        return tuple(body[0])
    if kind == DELEGATION and len(body) > 2:
        return (body[2],)
    return ()
