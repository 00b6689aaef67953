"""An in-memory journal and transactions for the leader's core."""

from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.requests import Commit, Open
from dfs.volume import entries
from dfs.volume.effects import PUT
from dfs.volume.items import (
    DIR,
    Inode,
    inode_key,
)

GENESIS = entries.encode(entries.GENESIS, 1, {"salt": b"s" * 16}, 1, (1, 2, 3))


def put(ino):
    return (PUT, inode_key(ino), Inode(DIR, 0).encode())


def txn(*effects, keys=(), groups=()):
    return (tuple(keys), tuple(groups), effects)


class Journal:
    """A core and the journal that it writes."""

    def __init__(self, sessions=2):
        self.log = []
        self.core = LeaderCore()
        self.learn(GENESIS)
        for sid in range(1, sessions + 1):
            assert self.run(Open(sid, "rw", b"%d" % sid, "")) == sid

    def learn(self, payload):
        self.log.append(payload)
        return self.core.apply_entry(len(self.log), payload)

    def turn(self):
        """Form and choose one batch; return all replies and the requests that need a confirm."""
        formed = self.core.form_batch(1000)
        answers = dict(formed.answers)
        if formed.payload is not None:
            answers.update(self.learn(formed.payload))
        return answers, formed.confirm

    def run(self, request):
        self.core.submit(request)
        answers, _ = self.turn()
        return answers.get(request)

    def again(self, start=0):
        core = LeaderCore(start)
        for seq in range(start + 1, len(self.log) + 1):
            core.apply_entry(seq, self.log[seq - 1])
        return core


def commit(sid, no, base, *txns, oldest=0):
    return Commit(sid, no, base, txns, oldest)
