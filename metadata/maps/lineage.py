"""Detects that a node's data directory went back in time within one run of the daemon.

Boot numbers (`boot.py`) expose a copy that was made before the node's last start. A snapshot of a
running machine has the current boot number, so two more kinds of evidence are used.

*Log positions.* When its journal log grows, a node reports the durable end to its peers, at most
once a second, and the peers store it. The node keeps the position at which each of its runs began.
A stored position that the directory never reached in that run proves that it has lost votes. Only
the node itself evaluates this, against its current state, so a late message causes no false alarm.

*File identity.*  Restoring files gives them new inodes.  A node that finds its log in other inodes
knows that it is a copy, which may be old, even while every peer that could tell is down.

On disk, the state file `lineage` holds (((run number, nonce, start position), ...), refusal) and
`origin` holds ((file name, identity), ...).  Peers store the row `n` `position/` u16 number, the
`dfs.base.codec` tuple (run number, nonce, position).

A *run* lasts from one start of the daemon to its end. Its number and nonce, `point[:2]`, identify
it. A reverted directory that has not voted since stores a *refusal*, the message with which it
fails every start. One that has voted reports a *fork* instead (`dfs.cluster.forks`).
"""

import contextlib
import logging
from collections.abc import Callable
from typing import NamedTuple

import trio

from dfs.base.codec import pack, unpack
from dfs.cluster.eras import era_of
from dfs.cluster.forks import ANY_JOURNAL, GUIDE, Fork
from dfs.cluster.map import METADATA
from dfs.disk.statefile import read_state, write_state
from dfs.env import Answer, Disk, Env, Handler, Priority, RequestContext
from dfs.errors import ConfigError, DfsError, UnknownMethod
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.store.engine import Store
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)

FILE = "lineage"
ORIGIN = "origin"
ROW = b"nposition/"
RUNS_KEPT = 256
INTERVAL = 1.0  # seconds between two reports, at least
FANOUT = 6  # peers that get each report; in a larger cluster they take turns
TIMEOUT = 2.0  # seconds for one exchange
NONCE = 16  # bytes


class Point(NamedTuple):
    """A position of a node's log (`JournalLog.position`) within one run of its daemon."""

    run: int
    nonce: bytes
    position: int


NOTHING = Point(0, b"", 0)  # No position is known. Real runs are numbered from 1.
_NO_EVIDENCE = node_rpc.NodeLineageReply(point=NOTHING, forks=())


class DirectoryLineage:
    """The history of this node's directory, and what the node knows about those of its peers."""

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        store: Store,
        journals: JournalHost,
        stop: Callable[[str], None],
    ) -> None:
        """`journals` is open; `stop(reason)` ends the node.  Raises `Corrupt`."""
        self._env = env
        self._number = number
        self._keeper = keeper
        self._first_epoch = keeper().epoch  # its era is the one that this process belongs to
        self._store = store
        self._journals = journals
        self._stop = stop
        self._storing = trio.Lock()
        self._voting = False
        self._runs: list[Point]  # where each began
        self._runs, self._refusal = read_state(env.disk, FILE, _parse) or ([], "")
        origin: dict[str, bytes] = read_state(env.disk, ORIGIN, dict) or {}
        self.copied = any(
            env.disk.exists(name) and env.disk.identity(name) != identity
            for name, identity in origin.items()
        )

    # ------------------------------------------------------------------------------- this node

    def check(self) -> None:
        """Raise `ConfigError` if it is known that this directory must not be used."""
        if self._refusal:
            raise ConfigError(self._refusal)
        for fork in self._journals.forks.open():
            if fork.volume == ANY_JOURNAL and fork.second == self._number:
                raise ConfigError(fork.describe(self._keeper()))

    def begin_run(self) -> None:
        """Record that a run begins at the current end of the log; call it before any vote."""
        self.check()
        disk = self._env.disk
        journal_log = self._journals.log
        number = self._runs[-1].run + 1 if self._runs else 1
        start = Point(number, self._env.random.randbytes(NONCE), journal_log.position)
        self._runs = [*self._runs, start][-RUNS_KEPT:]
        self._save()
        write_state(disk, ORIGIN, tuple((n, disk.identity(n)) for n in journal_log.landmarks()))
        self._voting = True

    def _save(self) -> None:
        write_state(self._env.disk, FILE, (tuple(map(tuple, self._runs)), self._refusal))

    def rule_reverted_at(self, seen: Point) -> int | None:
        """The position that this directory was set back to, if `seen` proves that it was."""
        runs = self._runs
        log_end = self._journals.log.position
        if seen == NOTHING or (runs and seen.run < runs[0].run):
            return None
        # A run ended where the next one began, or is still at the end of the log. If this directory
        # does not know the run, its history diverged where that run would have begun.
        known = any(run[:2] == seen[:2] for run in runs)
        first_after = seen.run + 1 if known else seen.run
        end = next((run.position for run in runs if run.run >= first_after), log_end)
        return None if known and seen.position <= end else end

    def _check_point(self, peer: int, seen: Point) -> bool:
        """Act on what a peer has stored about this node; return whether it is consistent."""
        reverted_at = self.rule_reverted_at(seen)
        if reverted_at is None:
            return True
        if self._journals.log.position > reverted_at:
            # Stopping this node would undo nothing. Only the peer has data to protect.
            self._journals.forks.add([Fork(ANY_JOURNAL, self._number, peer)])
        elif not self._refusal:
            name = self._keeper().name_of
            self._refusal = (
                f"node {name(self._number)} must not run on {self._env.disk.path()}: it has"
                f" forgotten votes that {name(peer)} has seen. Either this directory is an older"
                " copy, or another process runs as the same node. Run the node on its newest"
                " directory only. If that is lost, replace the node with `dfs cluster node"
                f" replace`; if most nodes are lost, run `dfs cluster recover` on {name(peer)}"
                f" ({GUIDE})"
            )
            self._stop(self._refusal)
            self._save()
        return False

    async def exchange(self, peer: int) -> bool:
        """Compare notes with a peer, and report the log position once this node votes.

        Returns False if the peer proves that this directory was reverted.  Raises `ConfigError`
        if this node must stop, and the errors of the call.
        """
        # The peer keeps a position of an earlier run until this node has checked it and sent it
        # back as `checked`. The first report of a run therefore takes two calls.
        checked = NOTHING
        while True:
            mine = NOTHING
            if self._voting:
                mine = self._runs[-1]._replace(position=self._journals.log.position)
            request = node_rpc.NodeLineageRequest(
                from_node=self._number,
                to_node=peer,
                point=mine,
                checked=checked,
                yours=self._stored(peer),
                forks=self._open_forks(),
            )
            try:
                reply, _ = await calls.call(
                    self._env.rpc,
                    self._keeper().address(METADATA, peer),
                    node_rpc.LINEAGE,
                    request,
                    timeout=TIMEOUT,
                    priority=Priority.HIGH,
                    epoch=self._first_epoch,
                )
            except UnknownMethod:  # release 0.2 and older store no positions
                return True
            self._journals.forks.add(Fork(*fork) for fork in reply.forks)
            seen = Point(*reply.point)
            consistent = self._check_point(peer, seen)
            self.check()
            if not consistent or mine == NOTHING or seen[:2] == mine[:2] or seen == checked:
                return consistent
            checked = seen

    async def run(self) -> None:
        """Report the log position whenever it has moved, until cancelled."""
        busy: set[int] = set()
        turn = 0

        async def report(peer: int) -> None:
            try:
                with contextlib.suppress(DfsError):  # `BootGuard.run` repeats the exchange
                    await self.exchange(peer)
                self._stop_if_refused()
            finally:
                busy.discard(peer)

        async with trio.open_nursery() as nursery:
            while True:
                position = self._journals.log.position
                nodes = self._keeper().nodes
                peers = [n.number for n in nodes if n.metadata_addr and n.number != self._number]
                for _ in range(min(FANOUT, len(peers))):
                    turn += 1
                    if (peer := peers[turn % len(peers)]) not in busy:
                        busy.add(peer)
                        nursery.start_soon(report, peer)
                await trio.sleep(INTERVAL)
                await self._journals.log.wait_beyond(position)

    def _stop_if_refused(self) -> None:
        try:
            self.check()
        except ConfigError as e:
            self._stop(str(e))

    def _open_forks(self) -> tuple[Fork, ...]:
        return tuple(self._journals.forks.open())

    # ----------------------------------------------------------------------------------- peers

    def handlers(self) -> dict[str, Handler]:
        """`node.lineage`; see `dfs.wire.methods.node_rpc`."""
        return dict([calls.serve(node_rpc.LINEAGE, self._on_exchange)])

    def _row(self, peer: int) -> bytes:
        return ROW + peer.to_bytes(2, "big")

    def _stored(self, peer: int) -> Point:
        row = self._store.get(self._row(peer))
        return NOTHING if row is None else Point(*unpack(row))

    async def _on_exchange(
        self, ctx: RequestContext, request: node_rpc.NodeLineageRequest, _data: memoryview
    ) -> Answer[node_rpc.NodeLineageReply]:
        peer = request.from_node
        theirs = Point(*request.point)
        checked = Point(*request.checked)
        current = self._keeper()
        if request.to_node != self._number or any(peer == number for number, _ in current.removed):
            return _NO_EVIDENCE, b""  # the caller's map is old; `node.boot` says so
        if era_of(ctx.epoch) != era_of(self._first_epoch):
            return _NO_EVIDENCE, b""  # one of the two knows forks that a recovery settled
        self._journals.forks.add(Fork(*fork) for fork in request.forks)
        self._check_point(peer, Point(*request.yours))
        self._stop_if_refused()
        async with self._storing:
            stored = self._stored(peer)
            # The position of another run is evidence: it stays until the peer has checked it.
            may_replace = theirs > stored if theirs[:2] == stored[:2] else stored == checked
            if may_replace and theirs != NOTHING:
                await self._store.batch([(self._row(peer), pack(tuple(theirs)))], essential=True)
                stored = theirs
        return node_rpc.NodeLineageReply(point=stored, forks=self._open_forks()), b""


def forget_refusal(disk: Disk) -> None:
    """Let a directory run although it was refused."""
    if (found := read_state(disk, FILE, _parse)) is not None:
        write_state(disk, FILE, (tuple(map(tuple, found[0])), ""))


def _parse(value: tuple[tuple[node_rpc.LogPoint, ...], str]) -> tuple[list[Point], str]:
    runs, refusal = value
    return [Point(*run) for run in runs], str(refusal)
