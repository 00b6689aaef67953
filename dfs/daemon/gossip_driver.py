"""Runs the sans-IO SWIM core (`dfs.gossip.swim`) with a daemon's clock and RPC connections.

Each message is a one-way call of the method "swim", and the protocol tolerates its loss. One task
runs the timers, and messages are handled inline. No code awaits between reading the core and acting
on it, so no lock is needed.
"""

import logging
from collections.abc import Callable
from math import inf
from typing import NamedTuple

import trio

from dfs.cluster.map import ROLES, ClusterMap
from dfs.env import Answer, Disk, Env, Handler, Priority, RequestContext
from dfs.errors import ConfigError, Corrupt, LocalProtocolError, RemoteProtocolError
from dfs.gossip import effects
from dfs.gossip.effects import Effect, MemberChanged, MemberSnapshot, OtherMapSeen, SendGossip
from dfs.gossip.messages import key_number, key_role, member_key
from dfs.gossip.swim import Swim
from dfs.rpc import calls
from dfs.system.scheduling.beat import set_beat
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import node_rpc
from dfs.wire.reports.node_status import MemberStatus

log = logging.getLogger(__name__)

METHOD = node_rpc.SWIM.name
ISOLATION_WARNING_AFTER = 30.0  # seconds without any answer after which that is logged
BOOT_FILE = "boot"  # in the data directory
_DONE: Answer[tuple[()]] = ((), b"")

OnStatus = Callable[[MemberSnapshot, str, str], None]
OnEpoch = Callable[[str, int, bytes], None]


class DuplicateNodeError(ConfigError):
    """Gossip shows that another process has this node's identity, so this process must stop."""


class AnnouncedLoad(NamedTuple):
    """The disk usage and load that a daemon announces."""

    disk_total: int  # bytes
    disk_free: int  # bytes
    load: float  # any unit all daemons share, such as requests under way


def next_boot(disk: Disk) -> int:
    """Durably increment the data directory's boot counter and return it; raises `Corrupt`."""
    last = 0
    if disk.exists(BOOT_FILE):
        file = disk.open(BOOT_FILE)
        try:
            text = file.pread(64, 0)
        finally:
            file.close()
        if not text.strip().isdigit():
            raise Corrupt(
                f"{disk.path(BOOT_FILE)} contains {text!r} instead of a number: write a number"
                " into it that is higher than the last boot number that other nodes saw for this"
                " node"
            )
        last = int(text)
    disk.write_atomic(BOOT_FILE, b"%d\n" % (last + 1))
    return last + 1


class GossipDriver:
    """One daemon's gossip membership. Call `run` in a task and serve `handlers`.

    `boot` must increase with every start. `info` is called at most every ten seconds, and when the
    map changes. `address` and `node_id` default to this node's entry in the map. While `silent()`,
    the daemon neither sends nor answers gossip, as if its process were stopped.
    """

    core_class: type[Swim] = Swim

    def __init__(
        self,
        env: Env,
        number: int,
        role: str,
        get_map: Callable[[], ClusterMap],
        *,
        boot: int,
        info: Callable[[], AnnouncedLoad],
        address: str = "",
        node_id: bytes = b"",
        on_duplicate: Callable[[str], None] | None = None,
        silent: Callable[[], bool] = bool,
    ) -> None:
        """Raise `ConfigError` if the map lacks this node and `address` or `node_id` is missing."""
        self._env = env
        self._get_map = get_map
        self._map = node_map = get_map()
        self._info = info
        self._silent = silent
        if not (address and node_id):
            node = node_map.node(number)
            address = address or node.address(role)
            node_id = node_id or node.node_id
        if not address:
            raise ConfigError(f"node {number} has no {role} address in the cluster map")
        self.core = self.core_class(number, role, node_id, address, boot, env.random)
        self._on_duplicate = on_duplicate
        self._running = False
        self._scope: trio.CancelScope | None = None
        self._alarm = inf  # the deadline of `_scope`, by the daemon's clock
        self._duplicate = ""
        self._subscribers: list[OnStatus] = []
        self._on_epoch: list[OnEpoch] = []
        self._counts = dict.fromkeys(("sent", "received", "malformed", "callback_errors"), 0)

    # ----------------------------------------------------------------------------------- running

    def handlers(self) -> dict[str, Handler]:
        """What to serve at this daemon's address."""
        return dict(
            [
                calls.serve(node_rpc.SWIM, self._handle),
                calls.serve(node_rpc.MEMBERS, self._on_members),
            ]
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Take part in gossip until cancelled, and then announce the departure.

        If another process has this identity, this calls `on_duplicate` and raises
        `DuplicateNodeError`.
        """
        if self._running or self.core.stopped:
            raise LocalProtocolError("a Gossip runs once")
        core = self.core
        start = self._now()
        self._running = True
        core.start(start)
        self._configure(start)
        task_status.started()
        lonely = start + ISOLATION_WARNING_AFTER
        try:
            while not self._duplicate:
                if self._silent():
                    await trio.sleep(1)
                    continue
                now = self._now()
                self._refresh(now)
                self._apply(core.tick(now))
                set_beat(core.next_probe_at - self._now())
                if not core.joined and now >= lonely and len(self._map.nodes) > 1:
                    lonely = now + ISOLATION_WARNING_AFTER
                    self._warn_isolated(now - start)
                self._alarm = inf
                with trio.CancelScope() as self._scope:
                    self._set_alarm()
                    await trio.sleep_forever()
            if self._on_duplicate is not None:
                self._on_duplicate(self._duplicate)
            raise DuplicateNodeError(self._duplicate)
        finally:
            self._scope = None
            self.leave()

    def leave(self) -> None:
        """Announce that this daemon stops, so that the others need not detect a failure.

        Call this a few tenths of a second before the endpoint is cancelled.
        """
        if self._running and not self.core.stopped:
            self._apply(self.core.leave())

    def _now(self) -> float:
        return self._env.clock.monotonic()

    def _set_alarm(self) -> None:
        """Set the task's wake-up to the core's next deadline, which a message can advance."""
        due = -inf if self._duplicate else self.core.next_deadline()
        if self._scope is not None and due != self._alarm:
            self._alarm = due
            self._scope.deadline = trio.current_time() + max(0.0, due - self._now())

    def _handle(
        self, _context: RequestContext, request: WireTuple, _data: memoryview
    ) -> Answer[tuple[()]]:
        if not self._running or self._silent():
            return _DONE
        self._counts["received"] += 1
        try:
            effects = self.core.handle(request, self._now())
        except RemoteProtocolError as e:
            self._counts["malformed"] += 1
            log.debug("dropped gossip: %s", e)
            raise
        self._apply(effects)
        self._set_alarm()
        return _DONE

    def _apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, SendGossip):
                self._counts["sent"] += 1
                calls.notify(
                    self._env.rpc,
                    effect.address,
                    node_rpc.SWIM,
                    effect.message,
                    priority=Priority.HIGH,
                )
            elif isinstance(effect, MemberChanged):
                member, old, new = effect
                log.info("%s %d at %s: %s -> %s", member.role, member.number, member.address,
                         old, new)  # fmt: skip
                for fn in tuple(self._subscribers):
                    self._call(fn, member, old, new)
            elif isinstance(effect, OtherMapSeen):
                for listener in tuple(self._on_epoch):
                    self._call(listener, effect.address, effect.epoch, effect.digest)
            else:
                log.error("%s", effect.reason)
                self._duplicate = effect.reason

    def _call[*ArgsT](self, fn: Callable[[*ArgsT], None], *args: *ArgsT) -> None:
        try:
            fn(*args)
        except Exception:  # one bad subscriber must not end the membership of the whole daemon
            self._counts["callback_errors"] += 1
            log.exception("a membership subscriber failed")

    # ----------------------------------------------------------------------------- map and info

    def _refresh(self, now: float) -> None:
        node_map = self._get_map()
        changed = node_map is not self._map
        if changed:
            self._map = node_map
            self._configure(now)
        if changed or now >= self.core.refresh_at:
            total, free, load = self._info()
            self.core.refresh(
                effects.LocalVitals(node_map.epoch, node_map.digest, total, free, float(load)),
                now,
            )

    def map_changed(self) -> None:
        """Announce a new map at once, instead of within the next second."""
        if self._running:
            self._refresh(self._now())
            self._set_alarm()

    def _configure(self, now: float) -> None:
        seeds = [
            (member_key(node.number, role), node.node_id, node.address(role))
            for node in self._map.nodes
            for role in ROLES
            if node.address(role)
        ]
        self._apply(self.core.configure(seeds, self._map.removed, now))

    def _warn_isolated(self, seconds: float) -> None:
        tried = [m.address for m in self.core.members()]
        log.warning(
            "no other daemon has answered for %.0f s; tried %s: check that they are running and"
            " that the network and its firewalls allow the traffic", seconds, ", ".join(tried[:10]),
        )  # fmt: skip

    # -------------------------------------------------------------------------------------- views

    def _on_members(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.NodeMembersReply]:
        """Serve `node.members`: all other members as this daemon sees them."""
        now = self._now()
        found = []
        for member in self.members():
            row = MemberStatus(
                number=member.number,
                role=member.role,
                status=member.status,
                since=now - member.since,
                boot=member.boot,
                incarnation=member.incarnation,
            )
            if member.vitals is not None:
                row |= {
                    "heartbeat": member.vitals.heartbeat,
                    "map_epoch": member.vitals.epoch,
                    "disk_total": member.vitals.total,
                    "disk_free": member.vitals.free,
                    "load": member.vitals.load,
                }
            found.append(row)
        return node_rpc.NodeMembersReply(members=tuple(found)), b""

    def status(self, number: int, role: str) -> str:
        """Of a member: "alive", "suspect", "dead" (also: has left), "unknown" (never heard of)."""
        return self.core.status(member_key(number, role))

    def is_up(self, number: int, role: str) -> bool:
        """Whether the member is alive, or is on the map and not yet probed; a suspect is not up."""
        return self.core.is_up(member_key(number, role))

    def recent_pause(self) -> float:
        """The seconds for which this daemon has stood still just now, at least."""
        return self.core.recent_pause(self._now())

    def shares_map_with(self, address: str) -> bool:
        """Whether gossip works, and shows that the daemon at `address` has this daemon's map."""
        return not self._silent() and self.core.shares_map_with(address)

    def members(self) -> tuple[MemberSnapshot, ...]:
        """All members other than this one, by number and role."""
        return self.core.members()

    def unreachable(self) -> tuple[tuple[int, str, str, float], ...]:
        """Return (number, role, status, seconds in it) of the members that are suspect or dead."""
        now = self._now()
        failed = (m for m in self.members() if m.status in ("suspect", "dead"))
        return tuple((m.number, m.role, m.status, now - m.since) for m in failed)

    def cut_links(self) -> tuple[tuple[int, str, float], ...]:
        """Return (number, role, seconds) of the members that answer only through third ones."""
        cuts = sorted(self.core.cut_links().items())
        return tuple((key_number(key), key_role(key), seconds) for key, seconds in cuts)

    def subscribe(self, fn: OnStatus) -> Callable[[], None]:
        """Call `fn(member, old, new)` on each status change; return a function to unsubscribe.

        A restart without a detected failure is reported as `alive -> alive`. `fn` must not block.
        """
        self._subscribers.append(fn)
        return lambda: self._subscribers.remove(fn)

    def on_epoch(self, fn: OnEpoch) -> Callable[[], None]:
        """Call `fn(address, epoch, digest)` about once a second while a member has another map.

        Older maps are ignored. Returns a function to unsubscribe.
        """
        self._on_epoch.append(fn)
        return lambda: self._on_epoch.remove(fn)

    def statistics(self) -> dict[str, int]:
        """Counters and sizes, for status pages."""
        return {**self._counts, **self.core.statistics()}
