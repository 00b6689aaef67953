"""Journal replicas under a random scheduler, without tasks, disks or clocks.

The scheduler delays, drops, duplicates and reorders messages.  It crashes nodes at any record, cuts
the power, partitions the network, changes the membership, wipes nodes and trims logs.  Clients and
the operator follow stale maps.  Then the faults stop, former members are wiped, and everything must
finish.

    agreement    All replicas that consider an entry chosen have the same entry and hash chain.
    durability   A replica's records restore its state, and acknowledged entries remain.
    order        An operation keeps one position, after all that was answered before it began.
    confirm      A confirmed leader knows everything that was answered before it asked.
    liveness     Without faults, every operation and every membership change finishes.

A *seq* is a position in a journal, and an operation's *place* is the seq of its entry. An entry is
*chosen* once consensus has fixed it. A *config* is an entry that lists the members, and has a
version. `j` is the number of a journal, and `i` and `me` are numbers of nodes. Operation N belongs
to the journal N modulo the number of journals.
"""

from random import Random
from typing import Any

from dfs.errors import Corrupt
from dfs.metadata.journal.records import ENTRY, NO_BALLOT, NO_HASH, Record, chain, config_of, replay
from dfs.testing.journal.mutants import replica_class
from dfs.testing.journal.node import JournalSimNode, JournalViolation, genesis, operation

STEP = 0.01  # seconds of a node's clock per step of the scheduler
STEPS = 1200
CALM_ROUNDS = 120
_OPERATOR = -1  # the sender of requests for a new config
_P_AMNESIA = 0.004  # the probability per step that a node loses its disk
# The fields of an operation: its start time, the members to which a node has redirected it, and
# the new and the old members in its client's map.
_BEGAN, _REDIRECT, _MAP = range(3)


class JournalSimulation:
    """Journals, nodes, network, clients and operator of one schedule."""

    def __init__(self, seed: int, mutant: str | None) -> None:
        self.random = random = Random(seed)
        self.mutant = mutant
        self.replica_class = replica_class(mutant)
        self.now = 0.0
        self.journals = range(1 + seed % 2)
        count = 3 if seed % 3 else 5
        self.old = self.new = tuple(range(count))  # members; they differ during a change
        self.version = 1
        self.fresh = count  # the next unused node number
        self.young: range = range(0)  # the nodes that the last change has added
        self.lost: set[int] = set()  # members that have lost their disks
        self.retire: set[int] = set()  # former members, which may be wiped
        self.held: list[set[int]] = [set() for _ in self.journals]  # nodes with the new config
        self.changes = self.amnesias = self.trims = 0
        self.calm = False  # whether the faults have ended
        self.timeout = random.choice((0.5, 2.0))
        self.crash_at_write = random.choice((0.0, 0.002, 0.01))
        self.p_sync = random.choice((0.1, 0.3, 0.7))
        self.p_power = random.choice((0.0, 0.0, 0.005))
        self.net: list[tuple[int, int, int, Any]] = []  # (journal, sender, recipient, body)
        self.late: dict[int, tuple[float, Any]] = {}  # id of a message -> (arrival time, message)
        self.side: dict[int, bool] = {}  # node -> its side of the network partition
        self.cut: set[tuple[int, int]] = set()  # links that are down in one direction
        self.storm = -1.0  # when to cut off the young nodes; negative: never
        self.operations: dict[int, list[Any]] = {}  # number -> [began, where to, map it follows]
        self.results: dict[int, tuple[float, int]] = {}  # number -> (time of the answer, seq)
        # For each journal: the places that clients have been given, the chosen entries by seq, and
        # the hash of the chain at each seq.
        self.answered: list[list[int]] = [[0] for _ in self.journals]
        self.history: list[dict[int, bytes]] = [{} for _ in self.journals]
        self.heads: list[dict[int, bytes]] = [{0: NO_HASH} for _ in self.journals]
        self.config_at: dict[tuple[int, int], int] = {}  # (journal, version) -> seq
        first = genesis(self.new)
        # Every log begins with the first config, which is already chosen at seq 1.
        record: Record = (ENTRY, 1, NO_BALLOT, NO_HASH, first, True)
        self.nodes = {
            (j, i): JournalSimNode(self, j, i, [record]) for j in self.journals for i in self.new
        }

    # -------------------------------------------------------------------------------- properties

    def check(self, journal: int, seq: int, payload: bytes) -> None:
        """Check an entry that a replica considers chosen."""
        history = self.history[journal]
        if history.setdefault(seq, payload) != payload:
            raise JournalViolation(f"agreement: two entries are chosen at seq {seq}")
        heads = self.heads[journal]
        if seq not in heads and seq - 1 in heads:
            heads[seq] = chain(heads[seq - 1], seq, payload)
        config = config_of(payload)
        if config is None:
            return
        _, version, _ = config
        if version > 1 and (journal, version) not in self.config_at:
            self.config_at[journal, version] = seq
            self.storm = self.now + self.random.randrange(10, 80) * STEP

    def answer(self, node: JournalSimNode, number: int, place: int) -> None:
        """Deliver a node's answer to a client; some answers are lost."""
        if not self.calm and self.random.random() < 0.15:
            return
        _, first_place = self.results.setdefault(number, (self.now, place))
        if first_place != place:
            raise JournalViolation(f"operation {number} was answered twice, differently")
        self.answered[node.journal].append(place)

    def moved(self, item: Any, members: tuple[int, ...]) -> None:
        """Redirect a client to the members that a node has named."""
        if isinstance(item, int):
            self.operations[item][_REDIRECT] = members or None

    def verify(self) -> None:
        """Check the replicas, the acknowledged operations and their order at the end."""
        for j in self.journals:
            nodes = [self.nodes[j, i] for i in self.new if (j, i) in self.nodes]
            for node in nodes:
                if node.replica.state.head != self.heads[j][node.replica.state.chosen]:
                    raise JournalViolation(f"node {node.me} has another chain")
            best = max(nodes, key=lambda n: n.replica.state.chosen)
            mine = []
            for number, (ended, place) in self.results.items():
                if number % len(self.journals) == j:
                    mine.append((self.operations[number][_BEGAN], ended, place))
                    if best.places.get(number) != place:
                        raise JournalViolation(f"acknowledged operation {number} is lost")
            if len({place for _, _, place in mine}) < len(mine):
                raise JournalViolation("two operations have one place")
            for _, ended, place in mine:
                if any(ended < began and place > later for began, _, later in mine):
                    raise JournalViolation("real-time order")

    # ------------------------------------------------------------------------------------ actors

    def client(self, number: int) -> None:
        """Submit an operation to a new or an old member; follow Moved once."""
        random = self.random
        state = self.operations[number]
        if random.random() < 0.2:
            state[_MAP] = (self.new, self.old)
        to = state[_REDIRECT]
        if not to:
            new, old = state[_MAP]
            to = old if random.random() < 0.4 else new
        state[_REDIRECT] = None
        node = self.nodes.get((number % len(self.journals), random.choice(to)))
        if node is not None:
            node.submit(number)

    def operator(self) -> None:
        """Begin a change of members, or go on with the one under way."""
        random = self.random
        if self.old == self.new:
            self._plan()
            return
        for j in self.journals:
            to = random.choice(random.choice((self.old, self.new)))
            self.net.append((j, _OPERATOR, to, ("config", self.version, self.new)))
        # The change is finished when, in every journal, a majority of the new members durably knows
        # that the config is chosen. The mutants "early" and "onejournal" wait for less.
        at = [self.config_at.get((j, self.version)) for j in self.journals]
        done = []
        for j in self.journals:
            seq = at[j]
            for i in self.new:
                node = self.nodes.get((j, i))
                if seq and node and self._holds(node, seq):
                    self.held[j].add(i)
            majority = len(self.held[j]) > len(self.new) // 2
            done.append(bool(seq) and (self.mutant == "early" or majority))
        is_finished = any(done) if self.mutant == "onejournal" else all(done)
        if is_finished:
            self.retire |= set(self.old) - set(self.new)
            self.old = self.new

    def _holds(self, node: JournalSimNode, seq: int) -> bool:
        """Whether the node would know after a power loss that the entry is chosen."""
        try:
            return replay(node.records[: node.durable]).chosen >= seq
        except Corrupt as e:
            raise JournalViolation(f"the log of node {node.me}: {e}") from e

    def _plan(self) -> None:
        """Begin a random change of members, if it leaves two to five. Lost members always leave."""
        random = self.random
        stay = [i for i in self.new if i not in self.lost]
        gone = len(self.new) - len(stay)
        kind = random.choice(("add", "del", "swap", "swap", "all", "heal"))
        add = 0
        if kind in ("heal", "add") or self.calm:
            add = gone + (random.randint(1, 2) if kind == "add" and not self.calm else 0)
        elif kind == "swap":
            add = random.randint(1, max(1, len(stay) - 1))
            stay = random.sample(stay, len(stay) - add)
            add += gone
        elif kind == "all":
            stay = []
            add = random.choice((2, 3, 5))
        elif not gone:
            stay.pop(random.randrange(len(stay)))
        if not 2 <= len(stay) + add <= 5 or (not add and len(stay) == len(self.new)):
            return
        self.young = range(self.fresh, self.fresh + add)
        self.fresh += add
        self.new = (*stay, *self.young)
        self.version += 1
        self.held = [set() for _ in self.journals]
        self.changes += 1
        for j in self.journals:
            for i in self.young:
                self.nodes[j, i] = JournalSimNode(self, j, i, [])

    def wipe(self, me: int) -> None:
        """Remove a node permanently, and drop some of its messages."""
        for j in self.journals:
            self.nodes.pop((j, me), None)
        kept = []
        for message in self.net:
            _, sender, _, _ = message
            if sender != me or self.random.random() < 0.5:
                kept.append(message)
        self.net = kept

    def amnesia(self) -> None:
        """Wipe a node, unless a config would then lose its majority."""
        me = self.random.choice(self.old + self.new)
        lost = self.lost | {me}
        loses_majority = any(
            len(lost & set(members)) > (len(members) - 1) // 2 for members in (self.old, self.new)
        )
        if me in self.lost or loses_majority:
            return
        self.lost.add(me)
        self.amnesias += 1
        self.wipe(me)
        if self.mutant == "vote":  # The node returns with an empty log under its old number.
            for j in self.journals:
                self.nodes[j, me] = JournalSimNode(self, j, me, [])

    def deliver(self, message: tuple[int, int, int, Any]) -> None:
        journal, sender, to, body = message
        node = self.nodes.get((journal, to))
        if node is None:
            return
        if sender == _OPERATOR:
            node.submit(body)
        else:
            node.handle(sender, body)

    # ---------------------------------------------------------------------------------- schedule

    def run(self, steps: int = STEPS) -> None:
        """Run with faults, then without; raise `JournalViolation`."""
        random = self.random
        p_new = random.choice((0.01, 0.03, 0.06))
        p_again = random.choice((0.02, 0.06, 0.12))
        p_crash = random.choice((0.002, 0.02))
        p_operator = random.choice((0.02, 0.06))
        p_drop = random.choice((0.01, 0.1, 0.3))
        p_late = random.choice((0.0, 0.1, 0.3))
        for step in range(steps):
            self.now = now = step * STEP
            if step % 200 == 0:
                # The 9 extra numbers cover nodes that join while these faults last.
                parted = random.random() < 0.4
                self.side = {i: parted and random.random() < 0.5 for i in range(self.fresh + 9)}
                share = random.choice((0.0, 0.0, 0.3)) if not parted else 0.0
                around = range(self.fresh + 9)
                self.cut = {(a, b) for a in around for b in around if random.random() < share}
            if 0 <= self.storm <= now:  # the worst moment: fresh members are cut off
                self.storm = -1.0
                self.side = {i: i in self.young for i in range(self.fresh + 9)}
            draw = random.random()
            if draw < p_new:
                number = len(self.operations)
                self.operations[number] = [now, None, (self.new, self.old)]
                self.client(number)
            elif draw < p_new + p_again and self.operations:
                open_ = [n for n in self.operations if n not in self.results]
                self.client(random.choice(open_ or list(self.operations)))
            elif draw < p_new + p_again + p_crash:
                random.choice(list(self.nodes.values())).crash()
            elif draw < p_new + p_again + p_crash + _P_AMNESIA:
                self.amnesia()
            elif draw < p_new + p_again + p_crash + _P_AMNESIA + p_operator:
                self.operator()
                while self.retire and random.random() < 0.7:
                    self.wipe(self.retire.pop())
            else:
                self._exchange(now, p_drop, p_late)
            self._housekeeping()
        self._calm(steps)
        self.verify()

    def _exchange(self, now: float, p_drop: float, p_late: float) -> None:
        """Deliver up to three messages, with six tries each to pick one that can arrive now."""
        random = self.random
        net = self.net
        for _ in range(3):
            for _ in range(6):
                if not net:
                    return
                at = random.randrange(len(net))
                message = net[at]
                delay = random.randrange(400) * STEP
                if random.random() >= p_late:
                    delay = 0.0
                when, _ = self.late.setdefault(id(message), (now + delay, message))
                _, sender, to, _ = message
                if when <= now and (sender == _OPERATOR or self._linked(sender, to)):
                    if random.random() > 0.06:
                        net.pop(at)  # else a duplicate stays
                    if random.random() > p_drop:
                        self.deliver(message)  # else it is lost
                    break
        if len(net) > 300:
            del net[:60]

    def _linked(self, sender: int, to: int) -> bool:
        return self.side.get(sender) == self.side.get(to) and (sender, to) not in self.cut

    def _housekeeping(self) -> None:
        """Randomly sync logs, run timers, cut the power, confirm a leader and trim a log."""
        random = self.random
        nodes = list(self.nodes.values())
        for node in random.sample(nodes, min(3, len(nodes))):
            if random.random() < self.p_sync:
                node.sync()
            else:
                node.tick()
        if random.random() < self.p_power:
            for node in nodes:
                node.crash(keep=0)
        leaders = [n for n in nodes if n.replica.is_leader]
        if leaders and random.random() < 0.2:
            random.choice(leaders).confirm()
        node = random.choice(nodes)
        if random.random() < 0.01 and node.replica.state.chosen > node.replica.state.base.seq + 3:
            self.trims += 1
            seq = random.randint(node.replica.state.base.seq + 1, node.replica.state.chosen)
            node.run(node.replica.trim(seq, self.now))

    def _calm(self, steps: int) -> None:
        """Run without faults until all operations and changes of members have finished."""
        random = self.random
        self.calm = True
        self.crash_at_write = 0.0
        for me in self.retire:
            self.wipe(me)
        for _ in self.journals:  # one more each: a crash may just have put the last one in doubt
            self.operations[len(self.operations)] = [self.now, None, (self.new, self.old)]
        for turn in range(CALM_ROUNDS):
            self.now = (steps + turn * 20) * STEP
            self.operator()
            for me in self.retire:
                self.wipe(me)
            for number in random.sample(list(self.operations), len(self.operations)):
                if number not in self.results:
                    self.client(number)
                self._drain(30)
            for _ in range(4):
                self.now += 5 * STEP
                self._drain(10_000)
            done = len(self.results) == len(self.operations) and self.old == self.new
            if done and not (self.lost & set(self.new) and self.mutant != "vote"):
                return
        unanswered = len(self.operations) - len(self.results)
        raise JournalViolation(
            f"liveness: {unanswered} operations unanswered, "
            f"membership change {'done' if self.old == self.new else 'unfinished'}"
        )

    def _drain(self, limit: int) -> None:
        """Deliver up to `limit` messages in random order, and sync all logs in between."""
        random = self.random
        net = self.net
        while limit:
            for node in list(self.nodes.values()):
                if node.durable < len(node.records) or node.replies:
                    node.sync()
                node.tick()
            if not net:
                return
            for _ in range(min(10, limit, len(net))):
                limit -= 1
                at = random.randrange(len(net))
                net[at], net[-1] = net[-1], net[at]
                self.deliver(net.pop())


def run_cores(seed: int, mutant: str | None = None, steps: int = STEPS) -> JournalSimulation:
    """Run one schedule; raise `JournalViolation`."""
    world = JournalSimulation(seed, mutant)
    world.run(steps)
    return world


__all__ = ["JournalSimulation", "JournalViolation", "genesis", "operation", "run_cores"]
