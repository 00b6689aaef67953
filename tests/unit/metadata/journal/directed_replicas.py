"""Journal replicas whose messages a test delivers one by one."""

from dfs.metadata.journal.messages import (
    ALARM,
    CHOSEN,
    OUTCOME,
    PERSIST,
    REPLY,
    RESET,
    SEND,
)
from dfs.metadata.journal.records import ENTRY, NO_HASH, replay
from dfs.testing.journal.mutants import replica_class
from dfs.testing.journal.simulation import genesis

LATE = 1e9


class Bench:
    """Replicas whose messages wait in `net` until the test delivers them."""

    def __init__(self, count, members, mutant=None, tail_bytes=1 << 20):
        first = [(ENTRY, 1, (0, 0), NO_HASH, genesis(members), True)]
        self.records = [list(first) if i in members else [] for i in range(count)]
        self.mutant = mutant
        self.tail_bytes = tail_bytes
        self.net = []
        self.results = {}
        self.resets = []
        self.history = [{1: genesis(members)} if i in members else {} for i in range(count)]
        self.replicas = [self.make(i) for i in range(count)]
        self.tickets = 0
        self.now = 0.0
        self.hold_own = set()  # nodes whose disk is slow: their own votes wait in `net`

    def make(self, i):
        return replica_class(self.mutant)(
            i,
            replay(self.records[i]),
            fetch=lambda seq: self.fetch(i, seq),
            jitter=lambda: 0.5,
            tail_bytes=self.tail_bytes,
        )

    def fetch(self, i, seq):
        return next(r[3:5] for r in reversed(self.records[i]) if r[0] == ENTRY and r[1] == seq)

    def run(self, i, effects):
        for effect in effects:
            kind = effect[0]
            if kind in (SEND, REPLY):
                to, message = effect[1:]
                if to == i and i not in self.hold_own:
                    self.run(i, self.replicas[i].handle(i, message, self.now))
                else:
                    self.net.append((to, i, message))
            elif kind == PERSIST:
                self.records[i].append(effect[1])
            elif kind == CHOSEN:
                self.history[i][effect[1]] = effect[2]
            elif kind == RESET:
                self.resets.append((i, effect[1]))
            elif kind == OUTCOME:
                self.results[effect[1]] = effect[2]
            else:
                assert kind == ALARM
                raise AssertionError(effect[1])

    def do(self, i, verb, *args, until=LATE):
        self.tickets += 1
        call = getattr(self.replicas[i], verb)
        self.run(i, call(self.tickets, until, self.now, *args))
        return self.tickets

    def own(self, i):
        return self.do(i, "acquire")

    def propose(self, i, payload):
        return self.do(i, "propose", payload)

    def go(self, among, kinds=range(1, 12), rounds=20):
        """Deliver messages of these kinds between these nodes; the others stay in `net`."""
        for _ in range(rounds):
            net, self.net = self.net, []
            for to, sender, message in net:
                if to in among and sender in among and message[0] in kinds:
                    self.run(to, self.replicas[to].handle(sender, message, self.now))
                else:
                    self.net.append((to, sender, message))

    def take(self, kind):
        """Take the messages of a kind out of `net`."""
        found = [m for m in self.net if m[2][0] == kind]
        self.net = [m for m in self.net if m[2][0] != kind]
        return found

    def agree(self):
        for a in self.history:
            for b in self.history:
                for seq in a.keys() & b.keys():
                    assert a[seq] == b[seq], f"agreement at seq {seq}"
        for r in self.replicas:
            assert r.state.chosen == max(self.history[r.state.me], default=0), (
                "chosen and delivered differ"
            )
