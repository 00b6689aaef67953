"""Holds a process's cluster map, fetches newer ones, and fences requests by their epoch.

A newer map is accepted from any member once it is validated and belongs to this cluster. It is
*persisted before it is used*. A node that has refused an old epoch therefore also refuses it after
a restart, and other nodes can rely on its being fenced.

Maps form a hash chain. Consensus cannot produce two maps of one epoch, or a successor with another
predecessor; they indicate a restored disk, an edited file or a bug. The keeper then sets `forked`
and refuses writes, even after a restart, until an operator has chosen the right map.

`MapKeeper.guard` compares each request's epoch with the current map. For a newer epoch, the node
fetches that map first. An epoch before the last change of the affected partitions is refused with
`StaleEpoch`, which carries the map. Requests in progress were admitted under an earlier map, so
`fenced` reports the oldest epoch under which any work is still running.

The *epoch* is a map's version number, and its *era* counts the forced recoveries before it.
"""

import logging
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from random import Random

import trio

from dfs.base.clock import Clock
from dfs.base.hashing import DIGEST_SIZE
from dfs.cluster.eras import era_of
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import (
    Answer,
    Buffer,
    Deferred,
    HandlerResult,
    MethodHandler,
    Priority,
    RequestContext,
    Rpc,
)
from dfs.errors import Busy, DfsError, ForkedMap, StaleEpoch, WrongCluster
from dfs.rpc import calls
from dfs.system.scheduling.beat import round_to_beat
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import map_rpc
from dfs.wire.methods.map_rpc import MapGetReply, MapGetRequest

log = logging.getLogger(__name__)

CATCH_UP = 2.0  # seconds a request waits for the map it was made with
FETCH_INTERVAL = 0.25  # seconds between two rounds of asking others for the map
FETCH_FANOUT = 3  # of them at once
FETCH_TIMEOUT = 3.0
POLL_INTERVAL = 5.0  # seconds between polls of a random member, as a fallback for gossip
MAX_DIGESTS = 64  # digests of recent epochs, to notice a fork in the past

Subscriber = Callable[[ClusterMap, ClusterMap], None]


class MapKeeper:
    """Holds the newest known cluster map; calling the keeper returns it.

    `save` stores an encoded map durably; clients pass None. Fetching maps needs `rpc`, `clock` and
    `random`. `seeds` are addresses to ask besides those in the map.
    """

    def __init__(
        self,
        initial: ClusterMap,
        *,
        save: Callable[[bytes], None] | None = None,
        rpc: Rpc | None = None,
        clock: Clock | None = None,
        random: Random | None = None,
        seeds: Sequence[str] = (),
        own: str = "",
        alarm: str = "",
        note: Callable[[str], None] | None = None,
        known_as: str = "",
    ) -> None:
        """Start with `initial`, which is already durable; `own` is an address that is never asked.

        `note` saves the message about a fork, and the next start passes that message as `alarm`.
        `known_as` is the address at which others reach this daemon, even if the map still lacks it.
        """
        self.current = initial
        self.forked = bool(alarm)
        self.alarm = alarm  # the message about a fork, or ""
        self._note = note
        self.behind = 0  # newest epoch heard of
        self.seeds = tuple(seeds)
        self.own = own
        self.known_as = known_as
        self._save = save
        self._rpc = rpc
        self._clock = clock
        self._random = random
        self._digests = {initial.epoch: initial.digest}
        self._subscribers: list[Subscriber] = []
        self._switched = trio.Event()
        self._asked_at = float("-inf")
        self._left_behind = False
        self._has_same_map: Callable[[str], bool] | None = None
        self._working: dict[int, int] = {}  # map epoch -> requests admitted under it, still running

    def __call__(self) -> ClusterMap:
        """The newest known map."""
        return self.current

    # ---------------------------------------------------------------------------------- learning

    def offer(self, new: ClusterMap | Buffer) -> bool:
        """Adopt a map if it is newer, and return whether it was adopted.

        Raises `Corrupt`, `WrongVersion` or `WrongCluster` for an invalid map, and `ForkedMap` if it
        contradicts the chain. If `save` raises, the old map stays current.
        """
        old = self.current
        if not isinstance(new, ClusterMap):
            if bytes(new[-DIGEST_SIZE:]) == old.digest:  # An encoded map ends with its digest.
                return False
            new = ClusterMap.decode(new)
        if new.cluster_id != old.cluster_id:
            raise WrongCluster(
                f"a map of cluster {new.cluster_id.hex()} was offered to a member of"
                f" {old.cluster_id.hex()}: one of the configured addresses belongs to another"
                " cluster"
            )
        self._check_chain(new)
        if new.epoch <= old.epoch:
            return False
        if self._save is not None:
            self._save(new.encode())
        elif era_of(new.epoch) > era_of(old.epoch):
            self._stay_behind()
            return False
        self.current = new
        self._digests[new.epoch] = new.digest
        self._digests.setdefault(new.epoch - 1, new.prev_hash)
        while len(self._digests) > MAX_DIGESTS:
            del self._digests[min(self._digests)]
        log.info("cluster map of epoch %d (was %d)", new.epoch, old.epoch)
        switched = self._switched
        self._switched = trio.Event()
        switched.set()
        for subscriber in tuple(self._subscribers):
            subscriber(old, new)
        return True

    def _stay_behind(self) -> None:
        """Keep a client's old map across a forced recovery, so that nodes keep refusing it.

        The client's caches and sessions may depend on changes that the recovered cluster has lost.
        """
        if not self._left_behind:
            self._left_behind = True
            log.error(
                "the cluster went through a forced recovery and refuses this program from now on:"
                " mount the volume again, or restart the program"
            )

    def heard(self, epoch: int, map_digest: bytes, source: str = "") -> bool:
        """Record which map a peer has, and return whether it is newer than the current one.

        A conflicting digest sets `forked` without raising, because gossip and pings must not fail.
        """
        known = self._digests.get(epoch)
        if known is not None and map_digest and known != map_digest:
            self._fork(epoch, map_digest, source)
        self.behind = max(self.behind, epoch)
        return epoch > self.current.epoch

    def learn(self, error: DfsError) -> bool:
        """Adopt the map in a `StaleEpoch` error; return whether it was newer, so a retry can help.

        An unusable map is only logged, because the caller already has an error.
        """
        if not isinstance(error, StaleEpoch) or not error.details:
            return False
        data = error.details[0]
        if not isinstance(data, bytes | bytearray | memoryview):
            return False
        try:
            return self.offer(data)
        except DfsError as e:
            log.warning("the map that came with %r is not usable: %s", str(error), e)
            return False

    def subscribe(self, fn: Subscriber) -> Callable[[], None]:
        """Call `fn(old, new)`, which must not raise, for each new map; return an unsubscriber."""
        self._subscribers.append(fn)
        return lambda: self._subscribers.remove(fn)

    def _check_chain(self, new: ClusterMap) -> None:
        if not self.rule_one_chain(new):
            self._fork(new.epoch, new.digest, "")
            raise ForkedMap(self.alarm)

    def rule_one_chain(self, new: ClusterMap) -> bool:
        """Whether a map agrees with every map known here, as both name their predecessors."""
        digests = self._digests
        return (
            digests.get(new.epoch, new.digest) == new.digest
            and digests.get(new.epoch - 1, new.prev_hash) == new.prev_hash
        )

    def _fork(self, epoch: int, other: bytes, source: str) -> None:
        ours = self._digests.get(epoch, b"").hex()[:16] or "none"
        text = (
            f"two different cluster maps of epoch {epoch} exist: {ours} here, {other.hex()[:16]}"
            f" {'at ' + source if source else 'elsewhere'}. Writes are refused. Find out which map"
            " most voters have (`dfs cluster map --history` shows the agreed digests). Then, on"
            " every node that reports this error: stop the node, remove its file `fork`, also"
            " remove its file `map` if it has the other map, and start it again"
        )
        if not self.forked:
            log.error("%s", text)
            self.forked = True
            self.alarm = text
            if self._note is not None:
                try:
                    self._note(text)
                except (DfsError, OSError) as e:  # it is forked all the same, until a restart
                    log.error("cannot record the map fork on disk: %s", e)  # noqa: TRY400 - no traceback: the disk's fault

    # ---------------------------------------------------------------------------------- catching up

    async def fetch(self, address: str, *, timeout: float = FETCH_TIMEOUT) -> bool:
        """Ask one node for its map; whether it was newer.  Raises the call's or `offer`'s error."""
        if self._rpc is None:
            return False
        reply, _ = await calls.call(
            self._rpc,
            address,
            map_rpc.GET,
            MapGetRequest(),
            timeout=timeout,
            priority=Priority.HIGH,
        )
        return self.offer(reply.map)

    async def wait_for(self, epoch: int) -> ClusterMap:
        """Wait until the map has at least this epoch, without fetching it."""
        while self.current.epoch < epoch:
            await self._switched.wait()
        return self.current

    async def catch_up(
        self, epoch: int, addresses: Iterable[str] = (), *, timeout: float = CATCH_UP
    ) -> None:
        """Ask `addresses` and then other members until the map is of `epoch` at least.

        Raises `Busy` after `timeout` seconds.  Any number of callers share what is asked.
        """
        self.behind = max(self.behind, epoch)
        first = list(addresses)
        with trio.move_on_after(timeout):
            while self.current.epoch < epoch:
                self._ask(first)
                first = []
                switched = self._switched
                with trio.move_on_after(FETCH_INTERVAL):
                    await switched.wait()
        if self.current.epoch < epoch:
            raise Busy(
                f"this node has the cluster map of epoch {self.current.epoch} and cannot fetch"
                f" epoch {epoch}, which the request uses; try again"
            )

    def _ask(self, first: list[str]) -> None:
        """Send a round of `map.get`, unless one is under way."""
        if self._rpc is None or self._clock is None or self._random is None:
            return
        now = self._clock.monotonic()
        if now < self._asked_at + FETCH_INTERVAL and not first:
            return
        self._asked_at = now
        for address in (first + self._others())[: max(FETCH_FANOUT, len(first))]:
            calls.call_with_callback(
                self._rpc,
                address,
                map_rpc.GET,
                MapGetRequest(),
                timeout=FETCH_TIMEOUT,
                on_reply=self._answered,
                priority=Priority.HIGH,
            )

    def _others(self) -> list[str]:
        """The addresses to ask: voters first, because they learn of a new map first."""
        assert self._random is not None  # noqa: S101 - the caller checked
        nodes = self.current.nodes
        voters = [n.metadata_addr for n in nodes if n.number in self.current.voters]
        rest = [n.metadata_addr or n.chunk_addr for n in nodes]
        rest += self.seeds
        self._random.shuffle(voters)
        self._random.shuffle(rest)
        found = dict.fromkeys((*voters[: FETCH_FANOUT - 1], *rest))
        found.pop(self.own, None)
        return list(found)

    def _answered(self, answer: tuple[MapGetReply, Buffer] | DfsError) -> None:
        if isinstance(answer, DfsError):
            log.debug("the request for the cluster map failed: %s", answer)
            return
        reply, _ = answer
        try:
            self.offer(reply.map)
        except (DfsError, IndexError, TypeError) as e:
            log.warning("a fetched cluster map is not usable: %s", e)

    @contextmanager
    def skipping_polls(self, has_same_map: Callable[[str], bool]) -> Iterator[None]:
        """During a block, `poll` skips the addresses for which `has_same_map` is true.

        A map has about 50 kB, and gossip carries its digest anyway.
        """
        self._has_same_map = has_same_map
        try:
            yield
        finally:
            self._has_same_map = None

    async def poll(self, every: float = POLL_INTERVAL) -> None:
        """Until cancelled: ask a random member for its map now and then."""
        assert self._random is not None  # noqa: S101 - required for polling
        while True:
            await trio.sleep(round_to_beat(self._random.uniform(0.5, 1.5) * every))
            addresses = self._others()
            if not addresses:
                continue
            address = self._random.choice(addresses)
            if self._has_same_map is not None and self._has_same_map(address):
                continue
            try:
                await self.fetch(address)
            except ForkedMap:
                pass  # `offer` has recorded and logged the fork
            except DfsError as e:
                log.debug("the request for the cluster map failed: %s", e)

    # ------------------------------------------------------------------------------------ fencing

    @property
    def fenced(self) -> int:
        """The oldest map epoch under which any request is still running on this node."""
        return min((*self._working, self.current.epoch))

    @contextmanager
    def admitted(self) -> Iterator[ClusterMap]:
        """Include this node's own map-dependent work in `fenced` for the duration of a block."""
        epoch = self._enter()
        try:
            yield self.current
        finally:
            self._leave(epoch)

    def _enter(self) -> int:
        epoch = self.current.epoch
        self._working[epoch] = self._working.get(epoch, 0) + 1
        return epoch

    def _leave(self, epoch: int) -> None:
        left = self._working[epoch] - 1
        if left:
            self._working[epoch] = left
        else:
            del self._working[epoch]

    def _follow[ReplyT: WireTuple](self, result: Deferred[ReplyT], epoch: int) -> Deferred[ReplyT]:
        """Include a deferred reply in `fenced` until it is answered."""
        outer: Deferred[ReplyT] = Deferred()

        def answered(answer: Answer[ReplyT] | Exception) -> None:
            self._leave(epoch)
            outer.answer(answer)

        result.bind(answered)
        return outer

    def check(
        self, epoch: int, partitions: Iterable[int], role: str = METADATA, *, writes: bool = True
    ) -> None:
        """Refuse a request of `epoch` (0 = none given) that touches `partitions`.

        Raises `StaleEpoch` with the map, `Busy` for writes while the maps are forked.
        """
        if writes and self.forked:
            raise Busy(self.alarm)
        current = self.current
        if not epoch or epoch >= current.epoch:
            return
        for partition in partitions:
            changed = current.last_change(role, partition)
            if self.rule_stale(epoch, changed):
                raise stale_epoch_error(current, epoch, changed)

    def rule_stale(self, epoch: int, changed: int) -> bool:
        """Whether the caller predates the last replica change, and so counts the wrong nodes."""
        return epoch < changed

    def guard[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        handler: MethodHandler[RequestT, ReplyT],
        partitions_of: Callable[[RequestT], Iterable[int]],
        *,
        role: str = METADATA,
        writes: bool = True,
    ) -> MethodHandler[RequestT, ReplyT]:
        """Wrap `handler` so that it runs only if the caller's map agrees with the current map.

        `partitions_of(request)` returns the partitions of a request, and may reject its fields. A
        plain handler stays synchronous unless a newer map must be fetched.
        """

        def guarded(
            ctx: RequestContext, request: RequestT, data: memoryview
        ) -> HandlerResult[ReplyT]:
            if ctx.epoch > self.current.epoch:
                return late(ctx, request, data)
            if self.forked or ctx.epoch < self.current.epoch:
                self.check(ctx.epoch, partitions_of(request), role, writes=writes)
            epoch = self._enter()
            try:
                result = handler(ctx, request, data)
            except BaseException:
                self._leave(epoch)
                raise
            if isinstance(result, tuple):  # The reply is finished.
                self._leave(epoch)
                return result
            # A `Deferred` or a coroutine stays admitted until it has finished.
            if isinstance(result, Deferred):
                return self._follow(result, epoch)
            return _Admitted(self, result, epoch)

        async def late(ctx: RequestContext, request: RequestT, data: memoryview) -> Answer[ReplyT]:
            await self.catch_up(ctx.epoch)
            return await await_reply(guarded(ctx, request, data))

        return guarded

    # ------------------------------------------------------------------------------------- status

    def errors(self) -> list[tuple[str, int]]:
        """For the `errors` of `node.status`."""
        found = [(self.alarm, 1)] if self.forked else []
        if self.behind > self.current.epoch:
            found.append(
                (
                    f"the cluster map has epoch {self.current.epoch}, but other nodes have a newer"
                    " one",
                    1,
                )
            )
        return found


async def await_reply[ReplyT: WireTuple](result: HandlerResult[ReplyT]) -> Answer[ReplyT]:
    """Wait for what a handler returned, whatever it is: a reply, a `Deferred` or an awaitable."""
    if isinstance(result, Deferred):
        done = trio.Event()
        found: list[Answer[ReplyT] | Exception] = []

        def answered(answer: Answer[ReplyT] | Exception) -> None:
            found.append(answer)
            done.set()

        result.bind(answered)
        await done.wait()
        if isinstance(found[0], Exception):
            raise found[0]
        return found[0]
    return result if isinstance(result, tuple) else await result


class _Admitted[ReplyT: WireTuple]:
    """A handler's coroutine, which counts in `fenced` until it ends or is closed unstarted."""

    __slots__ = ("_epoch", "_keeper", "_result")

    def __init__(self, keeper: MapKeeper, result: Awaitable[Answer[ReplyT]], epoch: int) -> None:
        self._keeper = keeper
        self._result = result
        self._epoch = epoch

    def __await__(self) -> Generator[object, object, Answer[ReplyT]]:
        try:
            return (yield from self._result.__await__())
        finally:
            self._keeper._leave(self._epoch)

    def close(self) -> None:
        """Drop a handler that was not started."""
        self._result.close()  # type: ignore[attr-defined]  # Every awaitable of a handler has it.
        self._keeper._leave(self._epoch)


def stale_epoch_error(current: ClusterMap, epoch: int, changed: int) -> StaleEpoch:
    """The error for a request with an outdated `epoch`; it carries the current map."""
    return StaleEpoch(
        f"epoch {epoch} is older than the last change of replica placement, in epoch {changed}:"
        " the newer map comes with this error",
        current.encode(),
    )
