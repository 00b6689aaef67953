"""An in-memory journal for the tests of the leader's write lease."""

from typing import NamedTuple

from dfs.metadata.leader.commit.requests import Open
from dfs.metadata.leader.core import LeaderCore
from tests.unit.metadata.leader.core_journal import GENESIS, commit, named_answer


class RootLease(NamedTuple):
    epoch: int
    holder: int  # 0 if no session has the lease


class Journal:
    """A core with sessions 1, 2, ... and the journal that it writes."""

    def __init__(self, sessions=2):
        self.log = []
        self.core = LeaderCore()
        self.learn(GENESIS)
        for sid in range(1, sessions + 1):
            assert self.ask(Open(sid=sid, mode="rw", nonce=b"%d" % sid, name="")) == sid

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
                return named_answer(request, answers[request])

    @property
    def state(self):
        return RootLease(self.core.epoch, self.core.holder)

    def commit(self, *txns, **fields):
        return self.ask(commit(*txns, **fields))

    def again(self, start=0):
        """The core of another replica, which has read the entries after `start`."""
        core = LeaderCore(start)
        for seq in range(start + 1, len(self.log) + 1):
            core.apply_entry(seq, self.log[seq - 1])
        return core
