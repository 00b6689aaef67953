"""Whole metadata nodes under faults, with real leaders, journals and stores.

Three nodes serve one volume to four clients.  Messages are lost, duplicated, late and reordered,
links fail in one or both directions, and nodes lose power.  `JournalModel` checks every chosen
entry and every reply.  After the faults end, all operations must finish and all replicas must
agree.

`scenario_home` runs the same state machine a hundred times faster, but without the I/O around it.
The mutants here break that I/O.
"""

import contextlib
from collections.abc import Iterator
from random import Random
from typing import Any

import trio

from dfs.base.clock import SystemClock
from dfs.base.ids import NO_SESSION
from dfs.errors import Busy, DeadlineExceeded, DfsError, NoQuorum, NotHome, Unreachable
from dfs.metadata.leader.checkpoints import checkpointer
from dfs.metadata.leader.commit.batches import Answers
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.term import LeaderTerm
from dfs.rpc.blobs import BlobClient
from dfs.testing.clusters.metadata_cluster import (
    SALT,
    MetadataCluster,
    RawVolumeClient,
    SimMetadataNode,
    nonce,
)
from dfs.testing.leader.journal_model import JournalModel, Op, Violation, invent, run_op
from dfs.testing.simulator import unsynced_start_mutant
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged
from dfs.volume import entries
from dfs.volume.items import inode_key
from dfs.volume.trees import tree
from dfs.volume.trees.nodecache import NodeCache

NAME = "homes"
VOLUME = b"homes of volumes"
DURATION = 8.0  # virtual seconds of faults
CLIENTS = 3
RECOVERY_TIMEOUT = 60.0  # virtual seconds that anything may take after the faults
CHECKPOINT_BYTES = 2000
TRANSIENT = (Unreachable, DeadlineExceeded, Busy, NoQuorum, NotHome)
MUTANTS = {
    "unconfirmed": "a leader answers reads without a majority",
    "answer_early": "a commit is answered when it is proposed",
    "volatile_dedup": "a new leader forgets the last requests of sessions",
    "empty_rebuild": "a new leader forgets what was written since the last checkpoint",
    "lost_is_conflict": "requests without a known outcome are answered Conflict",
    "hasty_checkpoint": "a checkpoint says that it covers entries that it did not apply",
    unsynced_start_mutant.NAME: unsynced_start_mutant.ABOUT,
}


class _Volatile(LeaderCore):
    def apply_entry(self, seq: int, entry: bytes) -> Answers:
        answers = super().apply_entry(seq, entry)
        if not answers:  # learned, not proposed here
            for session in self.sessions.values():
                session.no = 0
        return answers


class _Empty(LeaderCore):
    def apply_entry(self, seq: int, entry: bytes) -> Answers:
        answers = super().apply_entry(seq, entry)
        if not answers:
            self._window = type(self._window)(0)
        return answers


class _Hasty(LeaderCore):
    def _form_control(self, request: Any, now: int, formed: Any) -> None:
        if hasattr(request, "covered"):
            request.covered = self.seq
        super()._form_control(request, now, formed)


@contextlib.contextmanager
def _changed(mutant: str | None) -> Iterator[None]:
    """Lower the size thresholds and apply the mutant inside the block."""
    saved = [
        (checkpointer, "CHECKPOINT_BYTES", checkpointer.CHECKPOINT_BYTES),
        (VolumeReplica, "core_class", VolumeReplica.core_class),
        (LeaderTerm, "confirm_leadership", LeaderTerm.confirm_leadership),
        (LeaderTerm, "end", LeaderTerm.end),
        (LeaderTerm, "submit", LeaderTerm.submit),
    ]
    try:
        checkpointer.CHECKPOINT_BYTES = CHECKPOINT_BYTES
        _apply_mutant(mutant)
        yield
    finally:
        for owner, name, value in saved:
            setattr(owner, name, value)


def _apply_mutant(mutant: str | None) -> None:
    cores = {"volatile_dedup": _Volatile, "empty_rebuild": _Empty, "hasty_checkpoint": _Hasty}
    if mutant in cores:
        VolumeReplica.core_class = cores[mutant]
    elif mutant == "unconfirmed":

        async def confirm(_self: LeaderTerm) -> None:
            await trio.lowlevel.checkpoint()

        setattr(LeaderTerm, "confirm_leadership", confirm)  # noqa: B010 - mypy refuses assignments to methods
    elif mutant == "lost_is_conflict":
        end = LeaderTerm.end

        def refuse(self: LeaderTerm, reason: str) -> None:
            for request in self.core.take_pending():
                txns = getattr(request, "txns", None)
                if txns is not None:
                    request.token.set((self.core.seq, (False,) * len(txns)))
            end(self, reason)

        setattr(LeaderTerm, "end", refuse)  # noqa: B010 - mypy refuses assignments to methods
    elif mutant == "answer_early":
        submit = LeaderTerm.submit

        def early(self: LeaderTerm, request: Any) -> None:
            submit(self, request)
            if hasattr(request, "txns"):
                request.token.set((self.core.seq, (True,) * len(request.txns)))

        setattr(LeaderTerm, "submit", early)  # noqa: B010 - mypy refuses assignments to methods


class _Client:
    """One client: a session that sends one request at a time, and its watch."""

    def __init__(self, run: _Run, number: int) -> None:
        self.run = run
        self.number = number
        self.random = Random(run.random.random())
        self.raw = RawVolumeClient(run.cluster, f"client{number}")
        self.sid = NO_SESSION
        self.no = self.seq = 0
        self.ops: list[list[Any]] = []  # [id, op, floor at its invocation, result]

    async def ask(self, method: str, *args: Any) -> tuple[Any, ...]:
        """Resend a request to random replicas until it has an outcome."""
        run = self.run
        while True:
            try:
                node = self.random.choice(sorted(run.cluster.nodes))
                timeout = self.random.choice((0.3, 1.0, 2.0))
                return await self.raw.call(node, method, VOLUME, *args, timeout=timeout)
            except TRANSIENT:
                run.check_progress()
            await trio.sleep(self.random.uniform(0.01, 0.2))

    def entered(self, have: int, seq: int, news: tuple[tuple[int, bytes], ...]) -> None:
        """Check that a reply carries the chosen entries that follow `have`."""
        log = self.run.ledger.log
        if any(log[n - 1] != entry for n, entry in news):
            raise Violation("an answer holds an entry that was not chosen")
        if [n for n, _ in news] != list(range(have + 1, have + 1 + len(news))) or (
            news and news[-1][0] > seq
        ):
            raise Violation("an answer's entries are not those after the view")
        self.seq = max(self.seq, seq)

    async def open(self) -> None:
        answer = await self.ask("vol.open", "rw", nonce(self.number), f"client{self.number}")
        self.sid, seq, covered, _, tail, _, _ = answer
        self.entered(covered, seq, tail)

    async def live(self) -> None:
        """Invoke operations and commit them until the run ends."""
        run = self.run
        r = self.random
        await self.open()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.watch)
            while not run.ending or self.ops:
                while len(self.ops) < r.choice((1, 1, 2, 3)) and not run.ending:
                    self.ops.append([run.new_id(), self.invent(), run.ledger.floor, None])
                await self.commit()
                await trio.sleep(r.uniform(0, 0.03))
            nursery.cancel_scope.cancel()

    def invent(self) -> Op:
        return invent(self.random, self.run.ledger.states[self.seq], self.run.new_id())

    async def commit(self) -> None:
        """Commit all queued operations in one request, and wait for the results."""
        ledger = self.run.ledger
        state = ledger.states[self.seq]
        base = self.seq
        txns = []
        ops = []
        asked = list(self.ops)
        for op in asked:
            op[3], keys, groups, effects = run_op(state, op[1])
            txns.append((tuple(keys), tuple(groups), tuple(effects)))
            ops.append((op[0], op[1]))
        self.no += 1
        ledger.submit(self.sid, self.no, ops, txns)
        args = (self.sid, self.no, base, base, tuple(txns), 0)
        no, seq, verdicts, news, *_ = await self.ask("vol.commit", *args)
        if no != self.no:
            raise Violation("an answer to another request")
        ledger.check_final(self.sid, no, verdicts)
        self.entered(base, seq, news)
        for op, ok in zip(asked, verdicts, strict=True):
            if ok:
                self.ops.remove(op)
                ledger.finish(op, op[3])

    async def watch(self) -> None:
        """Watch, and check that each reply includes all commits acknowledged before the watch."""
        while True:
            have = self.seq
            floor = self.run.ledger.floor
            wait = self.random.choice((0.0, 0.2, 0.5))
            seq, news, reset, *_ = await self.ask("vol.watch", self.sid, have, wait)
            if seq < floor:
                raise Violation("a watch missed a commit that was answered before it began")
            self.entered(have if reset is None else reset[0], seq, news)
            await trio.sleep(0.01)


class _Run:
    """One run of a seed."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.seed = seed
        self.ledger: JournalModel
        self.cluster: MetadataCluster
        self.network: SimNetwork
        self.ids = 1
        self.ending = False
        self.healed = float("inf")
        self.crashes = 0

    def new_id(self) -> int:
        self.ids += 1
        return self.ids

    def check_progress(self) -> None:
        """Raise `Violation` if a request hangs after the faults have ended."""
        if trio.current_time() > self.healed + RECOVERY_TIMEOUT:
            raise Violation("a request is not answered although all nodes are well")

    def observe(self, node: SimMetadataNode) -> None:
        """Feed the entries that a node chooses to the model."""
        journal = node.node.journals.get(VOLUME) if node.node is not None else None
        if journal is None:
            return

        def chosen(seq: int, payload: bytes) -> None:
            log = self.ledger.log
            if seq > len(log) + 1:
                for n, entry in journal.entries(len(log), 1 << 30):
                    if n < seq:
                        self.ledger.choose(entry)
            if seq == len(log) + 1:
                self.ledger.choose(payload)
            elif log[seq - 1] != payload:
                raise Violation("two entries were chosen at one seq")

        journal.subscribe(chosen)

    async def faults(self) -> None:
        """Inject faults for a while, then heal everything."""
        r = self.random
        network = self.network
        nodes = self.cluster.nodes
        end = trio.current_time() + DURATION
        while trio.current_time() < end:
            await trio.sleep(r.expovariate(2.0))
            x = r.random()
            up = [n for n in nodes.values() if n.up]
            down = [n for n in nodes.values() if not n.up]
            names = [n.name for n in nodes.values()]
            if up and r.random() < 0.15:  # the node exits and keeps its page cache
                r.choice(up).disk.fail_next("sync")
            if x < 0.15 and len(up) > 1:
                r.choice(up).crash()
                self.crashes += 1
            elif x < 0.5 and down:
                await r.choice(down).start()
            elif x < 0.6:
                network.block(*r.sample(names, 2))
            elif x < 0.8:  # cut off from the other nodes, but not from the clients
                alone = r.choice(self.cluster.owners(VOLUME) or list(nodes))
                network.partition(
                    [[nodes[alone].name], [n for n in names if n != nodes[alone].name]]
                )
            else:
                network.heal()
        network.heal()
        network.drop = 0.0
        for node in nodes.values():
            node.disk.heal()
            if not node.up:
                await node.start()
        self.healed = trio.current_time()
        self.ending = True

    async def main(self) -> None:
        r = self.random
        self.network = network = SimNetwork(
            Random(r.random()),
            SystemClock(),
            delay=(0.0002, r.choice((0.001, 0.01))),
            drop=r.choice((0.0, 0.02)),
            duplicate=r.choice((0.0, 0.05)),
            reorder=r.choice((0.0, 0.1)),
        )
        async with network, trio.open_nursery() as nursery:
            self.cluster = cluster = MetadataCluster(self.seed, network, nursery, hook=self.observe)
            self.ledger = JournalModel(cluster.genesis(VOLUME))
            drop = network.drop
            network.drop = 0.0
            await cluster.start()
            await cluster.create(VOLUME)
            await trio.sleep(1)
            network.drop = drop
            for node in cluster.nodes.values():
                self.observe(node)
            async with trio.open_nursery() as actors:
                for number in range(CLIENTS):
                    actors.start_soon(_Client(self, number).live)
                actors.start_soon(self.faults)
            await trio.sleep(31.0)  # by then, the leader has announced its last chosen entry
            self.check_end()
            await self.check_tree()
            nursery.cancel_scope.cancel()

    def check_end(self) -> None:
        """Check that all replicas have the same journal."""
        for node in self.cluster.nodes.values():
            journal = node.node.journals.get(VOLUME) if node.node is not None else None
            if journal is None or journal.chosen != len(self.ledger.log):
                raise Violation(f"replica {node.number} did not catch up")
            for seq, entry in journal.entries(journal.base, 1 << 30):
                if self.ledger.log[seq - 1] != entry:
                    raise Violation("replicas differ")

    async def check_tree(self) -> None:
        """Check that the last checkpoint's tree equals the state that it covers."""
        seq, covered = self.ledger.checkpoints[-1]
        root = entries.decode(self.ledger.log[seq - 1]).body[1] if covered else b""
        endpoint = self.network.endpoint("reader")
        blobs = BlobClient(endpoint, self.cluster.map, self.cluster.clock)
        cache = NodeCache()
        while True:
            try:
                held = dict(tree.scan(cache.get, root))
                tree.check(cache.get, root, SALT)
                break
            except tree.Missing as e:
                cache.add(await blobs.get_many(e.hashes))
        # The model's root directory was not created by any entry.
        created = {k: v for k, v in self.ledger.states[covered].items() if k != inode_key(1)}
        if covered and held != created:
            raise Violation("a checkpoint's tree is not the state that it covers")


def play(seed: int, *, mutant: str | None = None) -> tuple[_Run, list[str]]:
    """Run one schedule, and return the run and its violations."""
    made = _Run(seed)
    with _changed(mutant), unsynced_start_mutant.trusting_cache(mutant):
        wanted = (Violation, DfsError)
        return made, run_judged(made.main, seed=seed, name=NAME, wanted=wanted)


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return play(seed, mutant=mutant)[1]
