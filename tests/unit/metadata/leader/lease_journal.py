"""An in-memory journal for the tests of the leader's write lease."""

from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.requests import (
    Commit,
    Open,
)
from dfs.volume import entries
from dfs.volume.effects import PUT
from dfs.volume.items import DIR, Inode, inode_key

GENESIS = entries.encode(entries.GENESIS, 1, {"salt": b"s" * 16}, 1, (1, 2, 3))


def put(ino):
    return (PUT, inode_key(ino), Inode(DIR, 0).encode())


def txn(*effects, keys=()):
    return (tuple(keys), (), effects)


class Journal:
    """A core with sessions 1, 2, ... and the journal that it writes."""

    def __init__(self, sessions=2):
        self.log = []
        self.core = LeaderCore()
        self.learn(GENESIS)
        for sid in range(1, sessions + 1):
            assert self.ask(Open(sid, "rw", b"%d" % sid, "")) == sid

    def learn(self, payload):
        self.log.append(payload)
        return dict(self.core.apply_entry(len(self.log), payload))

    def ask(self, request):
        """The outcome of a request, confirmed if need be."""
        self.core.submit(request)
        while True:
            formed = self.core.form_batch(1000)
            answers = dict(formed.answers)
            if formed.payload is not None:
                answers |= self.learn(formed.payload)
            for waiting in formed.confirm:
                answer = self.core.answer_confirmed(waiting)
                if answer is not None:
                    answers[waiting] = answer
            if request in answers:
                return answers[request]

    @property
    def state(self):
        return self.core.epoch, self.core.holder

    def commit(self, sid, no, base, *txns, epoch=0):
        return self.ask(Commit(sid, no, base, txns, 0, epoch))

    def again(self, start=0):
        core = LeaderCore(start)
        for seq in range(start + 1, len(self.log) + 1):
            core.apply_entry(seq, self.log[seq - 1])
        return core
