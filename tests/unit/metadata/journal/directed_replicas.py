"""Journal replicas whose messages a test delivers one by one."""

from dfs.metadata.journal.messages import (
    ALARM,
    CHOSEN,
    CONFIRMED,
    OUTCOME,
    PERSIST,
    PREPARE,
    REPLY,
    RESET,
    SEND,
)
from dfs.metadata.journal.records import ENTRY, NO_HASH, replay
from dfs.testing.journal.mutants import replica_class
from dfs.testing.journal.simulation import genesis
from tests.support.protocol import paxos

LATE = 1e9
ALL_KINDS = range(PREPARE, CONFIRMED + 1)


class Bench:
    """Replicas whose messages wait in `net` until the test delivers them.

    `campaign`, `propose` and `confirm` return a ticket, under which `results` gets the outcome.
    """

    def __init__(self, nodes, members, mutant=None, tail_bytes=1 << 20):
        first = [
            paxos.entry_record(
                seq=1, ballot=(0, 0), prev=NO_HASH, payload=genesis(members), chosen=True
            )
        ]
        self.records = [list(first) if i in members else [] for i in range(nodes)]
        self.mutant = mutant
        self.tail_bytes = tail_bytes
        self.net = []
        self.results = {}
        self.resets = []
        self.history = [{1: genesis(members)} if i in members else {} for i in range(nodes)]
        self.replicas = [self.make(i) for i in range(nodes)]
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
                    self.net.append(paxos.Envelope(to, i, message))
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

    def _begin(self, i, verb, *args, until=LATE):
        self.tickets += 1
        call = getattr(self.replicas[i], verb)
        self.run(i, call(self.tickets, until, self.now, *args))
        return self.tickets

    def campaign(self, i, until=LATE):
        """Make a replica try to become the leader."""
        return self._begin(i, "acquire", until=until)

    def propose(self, i, payload, until=LATE):
        return self._begin(i, "propose", payload, until=until)

    def confirm(self, i, until=LATE):
        """Make a replica ask a majority whether it is still the leader."""
        return self._begin(i, "confirm", until=until)

    def tick(self, i, now):
        self.run(i, self.replicas[i].tick(now))

    def restart(self, i):
        """Rebuild a replica from its stored records."""
        self.replicas[i] = self.make(i)

    def drop_messages(self):
        self.net = []

    def replace_messages(self, message, *, sender, to):
        """Make this the only message in flight."""
        self.net = [paxos.Envelope(to, sender, message)]

    def deliver(self, among, only=ALL_KINDS, rounds=20):
        """Deliver messages of these kinds between these nodes; the others stay in `net`."""
        for _ in range(rounds):
            net, self.net = self.net, []
            for to, sender, message in net:
                if to in among and sender in among and message[0] in only:
                    self.run(to, self.replicas[to].handle(sender, message, self.now))
                else:
                    self.net.append(paxos.Envelope(to, sender, message))

    def take(self, kind):
        """Take the messages of a kind out of `net`."""
        found = [m for m in self.net if m.kind == kind]
        self.net = [m for m in self.net if m.kind != kind]
        return found

    def assert_agreement(self):
        for a in self.history:
            for b in self.history:
                for seq in a.keys() & b.keys():
                    assert a[seq] == b[seq], f"agreement at seq {seq}"
        for r in self.replicas:
            assert r.state.chosen == max(self.history[r.state.me], default=0), (
                "chosen and delivered differ"
            )
