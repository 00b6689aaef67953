"""An in-memory journal for the leader's core."""

from typing import NamedTuple

from dfs.metadata.leader.commit.requests import Commit, Open
from dfs.metadata.leader.core import LeaderCore
from dfs.volume import entries
from tests.support.protocol.vol import Outcome

GENESIS = entries.encode(entries.GENESIS, 1, {"salt": b"s" * 16}, 1, (1, 2, 3))


class Turn(NamedTuple):
    """The result of one batch."""

    answers: dict  # by request
    to_confirm: list  # requests that wait until a majority has confirmed the leader


def named_answer(request, answer):
    if isinstance(request, Commit) and isinstance(answer, tuple):
        return Outcome(*answer)
    return answer


class Journal:
    """A core and the journal that it writes."""

    def __init__(self, sessions=2):
        self.log = []
        self.core = LeaderCore()
        self.learn(GENESIS)
        for sid in range(1, sessions + 1):
            assert self.run(Open(sid=sid, mode="rw", nonce=b"%d" % sid, name="")) == sid

    def learn(self, payload):
        self.log.append(payload)
        return self.core.apply_entry(len(self.log), payload)

    def turn(self):
        """Form and choose one batch."""
        formed = self.core.form_batch(1000)
        answers = dict(formed.answers)
        if formed.payload is not None:
            answers.update(self.learn(formed.payload))
        return Turn(answers, formed.confirm)

    def run(self, request):
        self.core.submit(request)
        answers, _ = self.turn()
        return named_answer(request, answers.get(request))

    def again(self, start=0):
        """The core of another replica, which has read the entries after `start`."""
        core = LeaderCore(start)
        for seq in range(start + 1, len(self.log) + 1):
            core.apply_entry(seq, self.log[seq - 1])
        return core


def commit(*txns, sid, no, base, oldest=0, epoch=0):
    return Commit(sid, no, base, txns, oldest, epoch)
