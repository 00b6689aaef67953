"""Boot numbers, which keep a restored or duplicated data directory from acting as its node.

A node that has lost promises must never vote again under its number. An empty disk is easy to
detect, but a restored or shared directory looks healthy. Each start therefore durably takes the
next *boot number* with a random nonce, and reports it to the other metadata nodes. They durably
keep the highest number of each node ID. The node serves nothing else until a majority, including
itself, has recorded the number. A peer that knows the number with another nonce proves that a newer
copy of the directory has run.

A node first repeats its last number to each peer, and takes the next one only after a majority has
accepted that. A refused directory thus keeps its number and is refused on every restart. If each
attempt took a number, a copy would soon overtake the real node.

A running node takes a new number every ten minutes. `lineage.py` detects younger copies, and its
exchange precedes each report. The numbers of chunkservers are also stored here, with different
consequences (`dfs.chunkserver.boot`).

On disk, the file `life` is the codec tuple (format, number, nonce). Peers store the same tuple in
the row `n` `boot/` node ID, with the suffix `/chunk` for a chunkserver.

In the code, `boot` is a boot number, where 0 means that no start is known, and `number` is a node's
number in the cluster map. The `rule_*` methods are separate so that a test can break one rule.
"""

import contextlib
import logging

import trio

from dfs.base.codec import pack, unpack
from dfs.cluster.forks import GUIDE
from dfs.cluster.formats import PAGED, PLAIN
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, ClusterNode
from dfs.env import Answer, Env, Handler, Priority, Reply, RequestContext
from dfs.errors import Busy, ConfigError, Corrupt, DfsError, Forbidden
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.kv.format_switch import stored_format
from dfs.metadata.maps.lineage import ORIGIN, DirectoryLineage
from dfs.metadata.store.engine import Store
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper, await_reply, stale_epoch_error
from dfs.system.scheduling.beat import round_to_beat
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import node_rpc
from dfs.wire.older_callers import knows_format_6

log = logging.getLogger(__name__)

FILE = "life"
ROW = b"nboot/"
FORMAT = 1
NONCE = 16  # bytes
REPLY_TIMEOUT = 2.0  # seconds a node may take to note a number
RETRY_DELAY = 0.5  # seconds between attempts to report the number
LOG_INTERVAL = 10.0  # seconds between log lines while waiting, and between questions while running
RECHECK_NODES = 3  # nodes that are asked every `LOG_INTERVAL` whether they know of another process
BUMP = 600.0  # seconds between numbers while running
ADMISSION_TIMEOUT = 10.0  # seconds a request waits for the node to be admitted

Seen = tuple[int, bytes]  # number, nonce


def banned(current: ClusterMap, node_id: bytes) -> bool:
    """Whether the node was removed from the cluster: its id is refused for ever."""
    return any(i == node_id for _, i in current.banned)


class BootGuard:
    """The boot number of this node, and the numbers that it has recorded for other nodes."""

    def __init__(
        self, env: Env, number: int, node: ClusterNode, keeper: MapKeeper, store: Store
    ) -> None:
        """`node` is this node's entry of the map.  Nothing is written before `check`."""
        self.lineage: DirectoryLineage
        self._env = env
        self._number = number
        self._node = node
        self._keeper = keeper
        self._store = store
        self._noting = trio.Lock()  # held while a peer's boot number is compared and stored
        self._superseded = trio.Event()
        self._why = ""  # the message with which a superseded node stops
        self._real: dict[str, Handler] = {}  # the handlers behind `gate`
        self._last: Seen = (0, b"")  # what the directory knew of itself at the start
        self._heard: set[int] = set()  # peers that know no later start than that
        self._taken = False  # whether the current number is durable, and may be reported
        self.boot = 0
        self.nonce = b""
        self.heard_format = PLAIN  # the highest format level that a peer has replied with
        self.noted: set[int] = set()  # other metadata nodes that have noted the present number
        self.admitted = trio.Event()  # `MetadataNode` sets it when all parts run

    # ------------------------------------------------------------------------------------- own

    def begin(self) -> None:
        """Choose the next number.  Raises `Corrupt` when the last one is unreadable."""
        disk = self._env.disk
        if disk.exists(FILE):
            file = disk.open(FILE)
            try:
                self._last = _decode(file.pread(file.size(), 0), "the file `life`")
            finally:
                file.close()
        self.nonce = self._env.random.randbytes(NONCE)
        self.boot = self._last[0] + 1

    def load_lineage(self, journals: JournalHost) -> None:
        """Load the lineage of the directory, whose `journals` are open.

        Raises `ConfigError` if the directory was refused before, and `Corrupt`.
        """
        self.lineage = DirectoryLineage(
            self._env, self._number, self._keeper, self._store, journals, self.on_superseded
        )
        self.lineage.check()

    def _take(self, boot: int) -> None:
        """Make a boot number durable. No peer has recorded it yet."""
        self._env.disk.write_atomic(FILE, pack((FORMAT, boot, self.nonce)))
        self.boot = boot
        self.noted = set()
        self._taken = True

    def rule_needed(self, metadata_nodes: int) -> int:
        """Return how many metadata nodes, including this one, must record the number."""
        return metadata_nodes // 2 + 1

    def rule_doubted(self) -> bool:
        """Whether the directory does not count towards that majority: a copy may be old."""
        return self.lineage.copied

    def rule_repeated(self) -> bool:
        """Whether the last number has to be repeated before the next one is taken."""
        return self._last[0] > 0

    def rule_later(self, seen: Seen, told: Seen) -> bool:
        """Whether a peer's record `seen` comes from a later start than the reported one."""
        return seen[0] >= told[0] and seen[1] not in (told[1], self.nonce)

    def rule_outdated(self, theirs: int, here: int) -> bool:
        """Whether a node counts its majority by an outdated map.

        The arguments are the map epochs of that node and of this one. 0 means that it sent none.
        """
        return 0 < theirs < here

    async def check(self) -> None:
        """Take the next number, and report it until enough peers have recorded it.

        Raises `ConfigError` if this directory must not be used.
        """
        if self.rule_repeated():
            await self._majority(self._heard)
        self._take(self.boot)
        await self._majority(self.noted)
        self.lineage.begin_run()

    async def _majority(self, known: set[int]) -> None:
        """Report to the peers until enough of them are in `known`."""
        logged_at = float("-inf")
        while True:
            current = self._keeper()
            others = self._others(current)
            needed = self.needed(current)
            failures = {} if needed == 1 else await self._report_to_all(current, others)
            if self._keeper() is not current:
                continue  # an old majority may be of nodes that know nothing
            noted = [n for n in others if n in known]
            if len(noted) + 1 >= needed:
                return
            now = self._env.clock.monotonic()
            if now > logged_at + LOG_INTERVAL:
                logged_at = now
                why = "; ".join(f"{current.node(n).name}: {e}" for n, e in failures.items())
                log.warning(
                    "not serving yet: %d of %d metadata nodes must record this node's start (so"
                    " that a restored copy of it cannot start), and %d have. %s. %s",
                    needed,
                    len(others) + 1,
                    len(noted) + 1,
                    why,
                    self.waits_for(),
                )
            await trio.sleep(RETRY_DELAY * self._env.random.uniform(0.5, 1.5))

    def needed(self, current: ClusterMap) -> int:
        """How many metadata nodes, this one included, must run before this one is admitted."""
        nodes = len(self._others(current)) + 1
        return min(self.rule_needed(nodes) + self.rule_doubted(), nodes)

    def waits_for(self) -> str:
        """Describe what delays this node's admission, and what the operator can do."""
        if not self.rule_doubted():
            return (
                "The node waits for a majority of the metadata nodes: start them or restore the"
                f" network to them, or see `dfs cluster recover` if they are lost ({GUIDE})"
            )
        return (
            "The data directory is a copy and may be out of date, so the node waits for a majority"
            " of the metadata nodes that does not count itself: start the others. If the copy was"
            " made after the daemon last ran, you may instead remove"
            f" {self._env.disk.path(ORIGIN)} and restart the daemon ({GUIDE})"
        )

    def _others(self, current: ClusterMap) -> list[int]:
        return [
            x.number
            for x in current.nodes
            if x.metadata_addr and x.node_id != self._node.node_id and x.number != self._number
        ]

    async def _report_to_all(self, current: ClusterMap, others: list[int]) -> dict[int, DfsError]:
        """Report to the peers that have not recorded the number, and return their errors."""
        failures: dict[int, DfsError] = {}
        refusals: list[ConfigError] = []

        async def report(number: int) -> None:
            try:
                if not await self.lineage.exchange(number):
                    return
                if self.rule_repeated() and number not in self._heard:
                    await self._report_to(current, number, self._last)
                    self._heard.add(number)
                if self._taken and await self._report_to(current, number, (self.boot, self.nonce)):
                    self.noted.add(number)
            except (ConfigError, Forbidden) as e:
                # If this node was removed, the map says so, and it is kept across restarts.
                with contextlib.suppress(DfsError):
                    await self._keeper.fetch(current.address(METADATA, number))
                if isinstance(e, ConfigError):
                    refusals.append(e)
                failures[number] = e
            except DfsError as e:
                self._keeper.learn(e)
                failures[number] = e

        async with trio.open_nursery() as nursery:
            for number in others:
                if number not in self.noted:
                    nursery.start_soon(report, number)
        if refusals:
            raise refusals[0]
        if banned(self._keeper(), self._node.node_id):
            raise _removed(self._number, self._node.node_id)
        return failures

    async def _report_to(self, current: ClusterMap, number: int, life: Seen) -> bool:
        """Report a boot number to one peer, and return whether it has recorded this process.

        Raises `ConfigError` if the peer knows a later start of this node.
        """
        boot, nonce = life
        request = node_rpc.NodeBootRequest(
            number=self._number, node_id=self._node.node_id, boot=boot, nonce=nonce
        )
        reply, _ = await calls.call(
            self._env.rpc,
            current.address(METADATA, number),
            node_rpc.BOOT,
            request,
            timeout=REPLY_TIMEOUT,
            priority=Priority.HIGH,
            epoch=current.epoch,
        )
        if self.rule_later((reply.boot, reply.nonce), life):
            raise ConfigError(self._refusal_text(current.node(number).name, reply.boot, boot))
        self.heard_format = max(self.heard_format, reply.format or PLAIN)
        return reply.nonce == self.nonce

    def _refusal_text(self, witness: str, boot: int, here: int) -> str:
        return (
            f"node {self._node.name} must not run on {self._env.disk.path()}: {witness} has seen"
            f" its boot number {boot}, but this directory has only {here}. Either this directory is"
            " an older copy, which lacks the node's later Paxos promises, or another process runs"
            " as the same node. Stop the copy; if the newer directory is lost, replace the node"
            " with `dfs cluster node replace`. That needs a majority of the nodes: if most are"
            f" lost, run `dfs cluster recover` on {witness} ({GUIDE})"
        )

    def on_superseded(self, why: str) -> None:
        """Stop the node, because a peer knows a later start of it."""
        if not self._superseded.is_set():
            self._why = why
            self._superseded.set()

    async def run(self) -> None:
        """Keep the number fresh and known, until cancelled.  Raises `ConfigError` to stop."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            nursery.start_soon(self.lineage.run)
            taken_at = self._env.clock.monotonic()
            while True:
                # New members get a report at once.
                with trio.move_on_after(round_to_beat(LOG_INTERVAL)):
                    await self._keeper.wait_for(self._keeper().epoch + 1)
                if self._env.clock.monotonic() > taken_at + BUMP:
                    taken_at = self._env.clock.monotonic()
                    self._take(self.boot + 1)
                current = self._keeper()
                others = self._others(current)
                # A running copy of this directory has reported to the peers, so ask some again.
                self.noted -= set(self._env.random.sample(others, min(RECHECK_NODES, len(others))))
                await self._report_to_all(current, others)

    async def _watch(self) -> None:
        await self._superseded.wait()
        raise ConfigError(self._why)

    # ---------------------------------------------------------------------------------- others

    def handlers(self) -> dict[str, Handler]:
        """`node.boot` and `node.lineage`; see `dfs.wire.methods.node_rpc`."""
        return dict([calls.serve(node_rpc.BOOT, self._on_boot)]) | self.lineage.handlers()

    async def _on_boot(
        self, ctx: RequestContext, request: node_rpc.NodeBootRequest, _data: memoryview
    ) -> Answer[node_rpc.NodeBootReply]:
        """Record a daemon's boot number, and return the highest known one with its nonce."""
        node_id = request.node_id
        boot = request.boot
        nonce = request.nonce
        role = request.role or METADATA
        current = self._keeper()
        if banned(current, node_id):
            raise _removed(request.number, node_id)
        in_use = stored_format(self._store)
        if in_use >= PAGED and not knows_format_6(ctx.release):  # COMPAT(0.5)
            raise ConfigError(
                f"the cluster stores data in the format of release 0.6, but"
                f" {current.name_of(request.number)} runs an older release: upgrade dfs there"
            )
        if role == METADATA and self.rule_outdated(ctx.epoch, current.epoch):
            raise stale_epoch_error(current, ctx.epoch, current.epoch)
        if node_id == self._node.node_id and role == METADATA:
            seen: Seen = (self.boot, self.nonce)  # another process runs as this node
            if boot > self.boot and nonce != self.nonce:
                self.on_superseded(
                    self._refusal_text("a process that just contacted it", boot, self.boot)
                )
            return node_rpc.NodeBootReply(*seen), b""
        async with self._noting:
            key = ROW + node_id + (b"/chunk" if role == CHUNK else b"")
            stored = self._store.get(key)
            seen = (0, b"") if stored is None else _decode(stored, f"row {key!r}")
            if boot > seen[0]:
                seen = (boot, nonce)
                await self._store.batch([(key, pack((FORMAT, *seen)))], essential=True)
            else:
                await self._store.sync()
        # COMPAT(0.5): its daemons expect two fields, and run only in an earlier format.
        return node_rpc.NodeBootReply(*seen, format=in_use if in_use >= PAGED else None), b""

    # ------------------------------------------------------------------------------------ gate

    def gate(self, handlers: dict[str, Handler]) -> dict[str, Handler]:
        """Wrap the handlers so that they wait until this node is `admitted`."""
        self._real = handlers
        return {name: self._gated(name) for name in handlers}

    def _gated(self, name: str) -> Handler:
        # A KV client gives each node little time, and must get the reason before its timeout.
        share = 0.5 if name.startswith("kv.") else 1.0

        async def wait(ctx: RequestContext, args: WireTuple, data: memoryview) -> Reply:
            left = max(0.0, ctx.deadline - self._env.clock.monotonic())
            with trio.move_on_after(min(ADMISSION_TIMEOUT, share * left)):
                await self.admitted.wait()
            if not self.admitted.is_set():
                raise Busy(f"node {self._node.name} is starting. {self.waits_for()}")
            return await await_reply(self._real[name](ctx, args, data))

        return wait


def _removed(number: int, node_id: bytes) -> ConfigError:
    return ConfigError(
        f"node {number} (id {node_id.hex()}) was removed from the cluster: its data directory"
        " cannot be used again. Format an empty one and add it as a new node"
    )


def _decode(data: bytes, what: str) -> Seen:
    try:
        version, *rest = unpack(data)
        if version == FORMAT:
            boot, nonce = rest
            if type(boot) is not int or type(nonce) is not bytes:
                raise ValueError("fields of other types")  # noqa: TRY301 - judged below
            return boot, nonce
    except (DfsError, TypeError, ValueError) as e:
        raise Corrupt(f"{what} is unreadable: {e}") from e
    raise Corrupt(
        f"{what} has format {version!r}, but this program reads format {FORMAT}: a newer version"
        " of dfs has used this directory. Run that version"
    )
