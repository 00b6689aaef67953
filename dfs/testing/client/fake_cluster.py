"""An in-memory cluster for tests of the client: one sequential leader, and dicts for the data.

`FakeLeader` implements `vol.*` and `jrnl.genesis`.  Its journal is a list, and it validates one
request at a time.  Each client has its own `FakeRpc`, which can delay calls, drop them, or drop
only their replies.  Arguments and results pass through `dfs.base.codec`, so only wire types work.
`dfs.wire.methods` names the arguments and the results of each method.
"""

from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Any, NamedTuple

import trio

from dfs.base import ids
from dfs.base.clock import Clock, SystemClock
from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.base.ids import NO_SESSION, SessionId
from dfs.client.connect import Cluster
from dfs.env import Buffer, Buffers, Priority
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    Fenced,
    InUse,
    InvalidArgument,
    NotFound,
    UnknownMethod,
    Unreachable,
    VolumeDeleted,
    VolumeNotFound,
)
from dfs.metadata.leader.commit.requests import check_commit, parse_commit
from dfs.metadata.leader.sessions import SessionRecord
from dfs.testing.client.fake_chunks import FakeChunks, FakeChunkStore
from dfs.testing.client.fake_volume import F_ANSWER, F_MODE, F_NO, FakeVolume, chunks_named
from dfs.volume import effects as fx
from dfs.volume import entries
from dfs.volume.conflict_window import ConflictWindow
from dfs.volume.records.entry_types import effects_in, unpack_entry
from dfs.volume.trees import tree
from dfs.volume.validation import validate
from dfs.wire.methods.session_rpc import CommitRequest

REPLICAS = (1, 2, 3)
MAX_COMMIT_AGE = 60 * 10**9  # maximum age of a commit on arrival, in ns
RECALL_WAIT = 0.5  # seconds that a request waits for the return of the write lease


class FakeNode(NamedTuple):
    """The fields of a cluster node that a client reads."""

    number: int

    @property
    def name(self) -> str:
        return f"node{self.number}"


class FakeMap:
    """The part of `ClusterMap` that a client uses."""

    cluster_id = b"in-memory-fake-1"
    epoch = 1
    nodes: tuple[Any, ...] = ()
    voters: tuple[int, ...] = ()

    def volume_replicas(self, volume: bytes) -> tuple[int, ...]:
        return REPLICAS

    def old_replicas(self, role: str, partition: int) -> tuple[int, ...]:
        return ()

    def node(self, number: int) -> FakeNode:
        return FakeNode(number)

    def name_of(self, number: int) -> str:
        return FakeNode(number).name

    def address(self, role: str, number: int) -> str:
        return f"fake:{role}:{number}"


class FakeBlobs:
    """A `BlobClient` that stores blobs in a dict."""

    def __init__(self) -> None:
        self.stored: dict[bytes, bytes] = {}
        self.gets = 0

    async def put_many(self, blobs: Sequence[bytes], *, timeout: float = 10) -> list[bytes]:
        await trio.lowlevel.checkpoint()
        self.stored.update((digest(b), b) for b in blobs)
        return [digest(b) for b in blobs]

    async def get_many(self, hashes: Iterable[bytes], *, timeout: float = 10) -> dict[bytes, bytes]:
        await trio.lowlevel.checkpoint()
        self.gets += 1
        wanted = list(hashes)
        absent = [h.hex() for h in wanted if h not in self.stored]
        if absent:
            raise NotFound(f"blobs {absent}")
        return {h: self.stored[h] for h in wanted}


class FakeLeader:
    """The replicas of all volumes as one object, so that they always agree.

    With `delegates`, `vol.delegate` grants the write lease at once to a volume's only session.
    Without it, the reply tells the client to retry after `delegate_wait` seconds.  A request of
    another session recalls the lease, and revokes it after `revoke_after` seconds.  `full` holds
    the replicas whose disks are full; no entry is written while they are a majority.
    """

    delegates = False
    delegate_wait = 1.0
    revoke_after = float("inf")
    older = False  # act as an old release, which does not track open orphans
    heard_ago: float | None = 0.0  # idle seconds reported for a conflicting session

    def __init__(self, *, latency: float = 0.0005) -> None:
        """Each request takes `latency` virtual seconds."""
        self.latency = latency
        self.volumes: dict[bytes, FakeVolume] = {}
        self.blobs = FakeBlobs()
        self.chunks = FakeChunkStore()
        self.calls: dict[str, int] = {}
        self.full: set[int] = set()
        self.silent: set[int] = set()  # sessions that count as dead
        self.map = FakeMap()
        self._sids = 0

    def create(self, volume: bytes, params: dict[str, Any]) -> None:
        """Make an empty volume, as `jrnl.genesis` does."""
        self.genesis(volume, entries.encode(entries.GENESIS, 1, params, 1, REPLICAS))

    def genesis(self, volume: bytes, entry: bytes) -> int:
        if volume not in self.volumes:
            self.volumes[volume] = FakeVolume(
                entries.decode(entry).body[0], entry, system=volume == ids.SYSTEM_VOLUME
            )
        return 1

    def client(self, *, seed: int = 0, clock: Clock | None = None, name: str = "client") -> Cluster:
        """Return a `Cluster` whose `rpc` is a `FakeRpc`."""
        rpc = FakeRpc(self, name)
        get_map: Callable[[], Any] = lambda: self.map  # noqa: E731 - needs the type
        return Cluster(rpc, get_map, self.blobs, clock or SystemClock(), Random(seed))

    def chunk_client(self) -> FakeChunks:
        return FakeChunks(self.chunks)

    def checkpoint(self, volume: bytes, upto: int | None = None) -> None:
        """Apply the journal up to `upto` to the tree, and append a checkpoint entry."""
        v = self.volumes[volume]
        upto = v.seq if upto is None else upto
        state = _Folding(self.blobs.stored, v.root)
        for data in v.log[v.covered : upto]:
            fx.apply(state, effects_in(unpack_entry(data)))
        salt = v.params["salt"]
        v.root, nodes = tree.apply(state.node, v.root, sorted(state.edits.items()), salt)
        self.blobs.stored.update(nodes)
        v.covered = upto
        sessions = tuple(
            (sid, mode, nonce, "", 0, 0, ()) for sid, (_, _, mode, nonce) in v.sessions.items()
        )
        control = (1, v.params, sessions, v.epoch, v.holder, 0)
        v.append(entries.CHECKPOINT, upto, v.root, control)
        v.window.forget(upto)

    def fence(self, volume: bytes, sid: SessionId) -> None:
        """Close a session from the leader's side."""
        self.volumes[volume].close(sid)

    def recall(self, volume: bytes) -> None:
        """Recall the write lease, as a request of another session would."""
        self.volumes[volume].want()

    def revoke(self, volume: bytes) -> None:
        """Revoke the write lease and close its holder's session."""
        v = self.volumes[volume]
        if v.holder:
            v.sessions.pop(v.holder)
            v.delegate(NO_SESSION, v.holder)

    def status(self, number: int) -> tuple[dict[str, Any]]:
        """`node.space` of a node."""
        self.calls["node.space"] = self.calls.get("node.space", 0) + 1
        return ({"journals_full": number in self.full, "disk_path": f"/disk{number}"},)

    async def handle(self, method: str, args: tuple[Any, ...]) -> Any:
        self.calls[method] = self.calls.get(method, 0) + 1
        if method == "jrnl.genesis":
            return (self.genesis(*args),)
        handler = getattr(self, "_" + method.replace("vol.", ""), None)
        if not method.startswith("vol.") or handler is None:
            raise UnknownMethod(method)
        volume = self.volumes.get(args[0])
        if volume is None:
            raise VolumeNotFound(f"no journal of volume {args[0].hex()} here")
        return await handler(volume, *args[1:])

    async def _admit(self, v: FakeVolume, sid: SessionId) -> None:
        """Wait until no other session holds the write lease."""
        give_up = trio.current_time() + RECALL_WAIT
        while v.holder not in (0, sid):
            v.want()
            now = trio.current_time()
            if v.wanted_at is not None and now >= v.wanted_at + self.revoke_after:
                v.sessions.pop(v.holder)
                v.delegate(NO_SESSION, v.holder)
            elif now >= give_up:
                raise Busy(f"session {v.holder:x} has the delegation of the volume: ask again")
            else:
                with trio.move_on_after(min(give_up - now, self.revoke_after)):
                    await v.news.wait()

    def _check_disks(self) -> None:
        """Raise `DiskFull` if a majority cannot store an entry."""
        if len(self.full) > len(REPLICAS) // 2:
            raise DiskFull(f"the disks of nodes {sorted(self.full)} are full")

    async def _open(self, v: FakeVolume, mode: str, nonce: bytes, name: str) -> Any:
        if v.deleted:
            raise VolumeDeleted("the volume was deleted")
        if not v.opened(nonce) and mode != "ro":
            # An exclusive session ("rwx") conflicts with every other one that writes.
            for rival, (_, _, rival_mode, _) in v.sessions.items():
                if rival_mode != "ro" and "rwx" in (mode, rival_mode):
                    raise InUse(f"session {rival:x} has the volume", rival, self.heard_ago)
        await self._admit(v, v.opened(nonce))
        sid = v.opened(nonce)
        if not sid:
            self._check_disks()
            self._sids += 1
            sid = ids.session_id(1, self._sids)
            v.sessions[sid] = [0, None, mode, nonce]
            v.window.opened(v.append(entries.SESSION, sid, mode, nonce, name))
        return sid, v.seq, v.covered, v.root, v.after(v.covered), 1, v.params

    async def _succeed(
        self, v: FakeVolume, mode: str, nonce: bytes, name: str, before: tuple[bytes, ...]
    ) -> Any:
        outcomes: list[tuple[Any, ...]] = []
        for old in map(v.opened, before):
            no, answer, *_ = v.sessions.get(old, [0, None])
            if no:
                outcomes.append((no, *answer))
            elif old:  # The session has never committed.
                outcomes.append((no, old, ()))
            else:  # No open session has this nonce.
                outcomes.append(())
            v.close(old)
        return *await self._open(v, mode, nonce, name), tuple(outcomes)

    async def _delete(self, v: FakeVolume, force: bool, name: str) -> Any:
        if v.sessions and not force:
            raise InUse("the volume is in use", next(iter(v.sessions)), self.heard_ago)
        v.deleted = True
        for sid in list(v.sessions):
            v.close(sid)
        return ()

    async def _delegate(self, v: FakeVolume, sid: SessionId) -> Any:
        session = v.sessions.get(sid)
        if session is None:
            raise Fenced(f"session {sid:x} is over")
        if session[F_MODE] == "ro":
            raise InvalidArgument(f"session {sid:x} is read-only")
        if v.holder == sid:
            return v.epoch, v.seq, 0.0, 1
        if v.holder or not self.delegates or len(v.sessions) > 1:
            return 0, 0, self.delegate_wait, 1
        self._check_disks()
        seq = v.delegate(sid)
        return v.epoch, seq, 0.0, 1

    async def _return(self, v: FakeVolume, sid: SessionId, epoch: int) -> Any:
        if sid not in v.sessions:
            raise Fenced(f"session {sid:x} is over")
        if (v.holder, v.epoch) == (sid, epoch):
            self._check_disks()
            v.delegate(NO_SESSION)
        return v.seq, 1

    async def _commit(
        self,
        v: FakeVolume,
        sid: SessionId,
        no: int,
        base: int,
        have: int,
        txns: Any,
        oldest: int,
        epoch: int = 0,
    ) -> Any:
        request = CommitRequest(
            b"", sid=sid, no=no, base=base, have=have, txns=txns, oldest=oldest, epoch=epoch
        )
        check_commit(request)  # the limits of a real leader
        parse_commit(request)
        if sid in v.sessions:
            lease_is_over = epoch and (epoch, sid) != (v.epoch, v.holder)
            if lease_is_over and no != v.sessions[sid][F_NO]:
                raise Fenced(f"the delegation of epoch {epoch} is over: {v.epoch} is the present")
            await self._admit(v, sid)
        session = v.sessions.get(sid)
        if session is None:
            raise Fenced(f"session {sid:x} is over")
        if no != session[F_NO]:
            verdicts = []
            accepted: list[Any] = []
            own = ConflictWindow(0)
            for keys, groups, effects in txns:
                validate(effects, system=v.system)
                # A commit with an epoch is made under the write lease, so it cannot conflict.
                ok = bool(epoch) or not (
                    v.window.changed_since(base, keys, groups) or own.changed_since(0, keys, groups)
                )
                if ok:
                    own.record(1, effects)
                    accepted += effects
                verdicts.append(ok)
            if accepted:
                self._check_disks()
                self._check_chunks(v, chunks_named(accepted), oldest)
                part = (sid, no, tuple(verdicts), tuple(accepted))
                v.window.record(v.seq + 1, accepted)
                v.append(entries.DATA, (part,))
                session[F_NO] = no
            session[F_ANSWER] = (v.seq, tuple(verdicts))
        seq, verdicts = session[F_ANSWER]
        news = tuple((number, entry) for number, entry in v.after(have) if number <= seq)
        return no, seq, verdicts, news, 1, v.delegation

    def _check_chunks(self, v: FakeVolume, named: set[bytes], oldest: int) -> None:
        """Check that a commit reports the age of its new chunks, which protects them from GC."""
        now = self.chunks.clock.elapsed_ns()
        for chunk_id in named - v.named:
            age = now - self.chunks.stamps.get(chunk_id, now)
            reported_age = -oldest
            is_reported = reported_age != 0 and reported_age >= age - MAX_COMMIT_AGE
            if chunk_id in self.chunks.stamps and not is_reported:
                raise AssertionError(
                    f"chunk {chunk_id.hex()[:16]} is {age} ns old, and its commit says {-oldest}"
                )
        v.named |= named

    async def _watch(self, v: FakeVolume, sid: SessionId, have: int, wait: float) -> Any:
        if sid in v.sessions:
            await self._admit(v, sid)
            if v.seq <= have and wait > 0 and not self._untold(v, sid):
                with trio.move_on_after(wait):
                    await v.news.wait()
                await self._admit(v, sid)
        if sid not in v.sessions:
            raise Fenced(f"session {sid:x} is over")
        if v.holder == sid:
            v.reported_lease = v.delegation
        reset = None
        if have < v.covered:
            reset = (v.covered, v.root)
            have = v.covered
        return v.seq, v.after(have), reset, 1, v.delegation

    async def _follow(
        self, v: FakeVolume, sid: SessionId, have: int, wait: float, held: tuple[int, ...]
    ) -> Any:
        if self.older:
            raise UnknownMethod("vol.follow")
        if sid in v.sessions:
            v.holdings.report(sid, have, held, v.sessions)
        return await self._watch(v, sid, have, wait)

    async def _held(self, v: FakeVolume, sid: SessionId, seq: int) -> Any:
        if self.older:
            raise UnknownMethod("vol.held")
        sessions = [
            SessionRecord(each, mode, nonce, "") for each, (_, _, mode, nonce) in v.sessions.items()
        ]

        def silence(each: int) -> float:
            return 1e9 if each in self.silent else 0.0

        return *v.holdings.usage(seq, sessions, silence), 1

    @staticmethod
    def _untold(v: FakeVolume, sid: SessionId) -> bool:
        """Whether the session holds a recalled lease and no watch has reported the recall yet."""
        return v.holder == sid and v.wanted_at is not None and v.reported_lease != v.delegation

    async def _sync(self, v: FakeVolume) -> Any:
        await self._admit(v, SessionId(-1))
        return v.seq, 1

    async def _close(self, v: FakeVolume, sid: SessionId) -> Any:
        v.close(sid)
        return ()


class _Folding:
    """Collects the effects for a checkpoint as edits on top of a tree."""

    def __init__(self, blobs: dict[bytes, bytes], root: bytes) -> None:
        self.blobs = blobs
        self.root = root
        self.edits: dict[bytes, bytes | None] = {}

    def node(self, name: bytes) -> tree.TreeNode:
        return tree.decode(self.blobs[name])

    def get(self, key: bytes) -> bytes | None:
        if key in self.edits:
            return self.edits[key]
        return tree.get(self.node, self.root, key)

    def put(self, key: bytes, value: bytes | None) -> None:
        self.edits[key] = value

    def delete_range(self, start: bytes, end: bytes) -> None:
        for key in [k for k in self.edits if start <= k < end]:
            self.edits[key] = None
        for key, _ in tree.scan(self.node, self.root, start, end):
            self.edits[key] = None


class FakeRpc:
    """One client's connection to the `FakeLeader`.

    Every call takes `delay` seconds.  `down` holds the numbers of unresponsive replicas.
    `lose_request` and `lose_answer` are probabilities; a request whose reply is lost has been
    executed.
    """

    def __init__(self, leader: FakeLeader, name: str, random: Random | None = None) -> None:
        self.home = leader
        self.name = name
        self.random = random or Random(name)
        self.delay = 0.0
        self.down: set[int] = set()
        self.lose_request = 0.0
        self.lose_answer = 0.0

    async def call(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...] = (),
        data: Buffers = b"",
        *,
        timeout: float,
        priority: int = Priority.NORMAL,
        epoch: int = 0,
    ) -> tuple[Any, Buffer]:
        with trio.move_on_after(timeout):
            await trio.sleep(self.home.latency + self.delay)
            self._maybe_break(to, self.lose_request)
            if method == "node.space":
                _, number = to.rsplit(":", 1)
                return self.home.status(int(number)), b""
            result = unpack(pack(await self.home.handle(method, unpack(pack(args)))))
            self._maybe_break(to, self.lose_answer)
            return result, b""
        raise DeadlineExceeded(f"{to} did not answer {method} within {timeout} s")

    def _maybe_break(self, to: str, probability: float) -> None:
        _, number = to.rsplit(":", 1)
        if int(number) in self.down or self.random.random() < probability:
            raise Unreachable(f"{to} is down")

    def request(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...] = (),
        data: Buffers = b"",
        *,
        timeout: float,
        on_reply: Callable[[tuple[Any, Buffer] | DfsError], None],
        priority: int = Priority.NORMAL,
        epoch: int = 0,
    ) -> None:

        async def ask() -> None:
            try:
                answer: tuple[Any, Buffer] | DfsError = await self.call(
                    to, method, args, data, timeout=timeout, priority=priority, epoch=epoch
                )
            except DfsError as e:
                answer = e
            on_reply(answer)

        trio.lowlevel.spawn_system_task(ask)

    def cast(self, *_args: Any, **_kw: Any) -> None:
        raise NotImplementedError

    def later(self, _fn: Callable[[], None]) -> bool:
        """Decline, because a client serves no requests."""
        return False
