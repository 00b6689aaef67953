"""Makes a leader write every type of entry, and lists each with the control state after it.

`tests/data/leader-journal-v1.txt` is the output of this script with the code of release 0.6:

    PYTHONPATH=CHECKOUT python tests/unit/metadata/leader/golden_journal.py
"""

from dfs.base.codec import pack
from dfs.base.hashing import digest
from dfs.metadata.leader.commit import requests as r
from dfs.volume import entries
from dfs.volume.effects import PUT
from dfs.volume.grants.evictions import client_of
from dfs.volume.items import xattr_key
from tests.unit.metadata.leader.core_journal import Journal, commit

MOUNT = "mount /m on a (process 7, since 2026-01-01 00:00:00 UTC)"


def nonce(sid):
    return entries.REPORTS_LOCKS + entries.KNOWS_OPLOCKS + sid.to_bytes(5)


def succession(old, new):
    yield r.Open(new, "rw", nonce(new), MOUNT, before=(nonce(old),))
    yield r.Succeed(new, nonce(old))


def requests(core):
    yield r.Open(21, "rwx", nonce(21), f"{MOUNT}\x1falice")
    change = (PUT, xattr_key(99, b"user.a"), pack(b"value"))
    yield commit(((), (), (change,)), sid=21, no=1, base=core.seq)
    yield r.Mark(entries.SAME)
    yield r.Rollback(21, b"o" * 32)
    yield r.Close((21,))
    workers = "the collector\x1f", "erasure conversion", "geo-replication"
    for sid, name in enumerate(workers, 22):
        yield r.Open(sid, "rw", nonce(sid), name)
    yield r.Close((22, 23))
    yield from succession(24, 25)
    yield r.GrantLease(25)
    yield r.ReturnLease(25, core.epoch)
    yield r.GrantLease(25)
    yield from succession(25, 26)
    yield r.RevokeLease(core.epoch)
    yield r.Open(27, "rw", nonce(27), MOUNT)
    yield r.GrantSubtree(27, root=97, write=False, base=core.seq, keys=())
    yield r.ReturnSubtrees(27, {97: core.epoch})
    yield r.GrantSubtree(27, root=98, write=True, base=core.seq, keys=())
    yield r.GrantSubtree(27, root=99, write=True, base=core.seq, keys=(), shared=True)
    yield from succession(27, 28)
    yield r.Mark(entries.NEXT)
    yield r.Flush()
    yield r.Survey()
    yield r.NoteWatch()
    yield r.SetFormat(allowed=True)
    yield r.Evict(client_of(MOUNT), force=False, forget_oldest=False)
    yield r.FenceHost("a", lifts=0)
    yield r.FenceHost("a", lifts=core.seq)
    yield r.NoteAbsence(28)
    yield r.Checkpoint(core.seq, b"r" * 32, tree_bytes=4096, round=1)
    yield r.Close((28,))
    yield r.NoteGrants(((99, True, 0, 9, 1),))
    yield r.SetFormat(allowed=False)
    yield r.Configure(2, (1, 2, 4))
    yield r.Delete(29, "an operator")


def lines():
    journal = Journal(sessions=0)
    core = journal.core
    for seq, request in enumerate(requests(core), 2):
        answer = journal.run(request)
        assert core.seq == seq, (request, answer)
        inherited = [session.predecessors for session in core.sessions.values()]
        state = core.control_state(core.tree_bytes), core.covered, core.root, core.marked, inherited
        yield f"{type(request).__name__} {journal.log[-1].hex()} {digest(pack(state))[:8].hex()}"


if __name__ == "__main__":
    print(*lines(), sep="\n")
