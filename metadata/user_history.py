"""Serves the restore points of a volume to users without access to the system volume.

A replica of the system volume opens a session on it for one request, and reads or changes only the
rows of the volume that the request names. `dfs.auth.grants` has checked the right to that volume.

A user's pin has the form of `dfs.client.history.pins`, so the collector removes it when it has
expired. It can be made or extended only while history or a snapshot retains its tree. A user can
therefore keep deleted data for `PIN_LIFETIME` at most.
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import trio

from dfs.base.hashing import digest
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client import states
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import Busy, DfsError, InvalidArgument, NotFound
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.rpc import calls
from dfs.rpc.blobs import BlobClient
from dfs.volume import entries
from dfs.volume.view import Missing, NodeCache, Txn, View
from dfs.wire.methods import session_rpc, volume_rpc, watch_rpc
from dfs.wire.methods.session_rpc import CommitRequest, OpenRequest, WithdrawRequest
from dfs.wire.methods.volume_rpc import PinRequest, VolumeHistoryReply
from dfs.wire.methods.watch_rpc import WatchRequest
from dfs.wire.volume_fields import ReplicaRequest

log = logging.getLogger(__name__)

MAX_PINS = 16  # of one user in one volume
PIN_LIFETIME = 24 * 3600  # seconds
MAX_RUNNING = 4  # requests at a time, each of which has a session and a cache
TIMEOUT = 10.0  # seconds to fetch tree nodes, and to close a session


class UserHistoryService:
    """The handlers of `vol.history` and `vol.pin`."""

    def __init__(self, env: Env, volumes: VolumeDispatcher, blobs: BlobClient) -> None:
        self._env = env
        self._volumes = volumes
        self._blobs = blobs
        self._running = trio.Semaphore(MAX_RUNNING)

    def handlers(self) -> dict[str, Handler]:
        """The handlers by RPC name."""
        return dict(
            [calls.serve(volume_rpc.HISTORY, self._history), calls.serve(volume_rpc.PIN, self._pin)]
        )

    async def _history(
        self, ctx: RequestContext, request: ReplicaRequest, _data: memoryview
    ) -> Answer[VolumeHistoryReply]:
        found = await self._transact(ctx, "ro", partial(_lasting, volume=request.volume))
        return VolumeHistoryReply(tuple(found)), b""

    async def _pin(
        self, ctx: RequestContext, request: PinRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        volume = request.volume
        root = request.root
        token = request.token
        user = "" if ctx.grants is None else ctx.grants.user
        owner = digest(user.encode())[:8].hex()
        now = self._env.clock.time_ns()

        def op(txn: Txn) -> None:
            others = 0
            for state in states.snapshots(txn, volume):
                suffix = state.name.rpartition("-")[2] if states.is_readers(state.name) else ""
                if suffix == owner + token.hex():
                    states.drop_snapshot(txn, volume, state.name)
                elif suffix.startswith(owner):
                    others += 1
            if root is None:
                return
            kept = next((state for state in _lasting(txn, volume) if state.root == root), None)
            if kept is None:
                raise NotFound("the restore point has expired, so it cannot be pinned any longer")
            if others >= MAX_PINS:
                raise InvalidArgument(
                    f"user {user} has {MAX_PINS} pins in this volume, which is the limit: stop"
                    " other readers of its history"
                )
            name = states.pin_name(states.READING, now + PIN_LIFETIME * 10**9, owner + token.hex())
            pinned = kept._replace(name=name, made_by=(f"user {user}: {request.by}",))
            states.put_snapshot(txn, volume, pinned)

        await self._transact(ctx, "rw", op)
        return (), b""

    async def _transact[T](self, ctx: RequestContext, mode: str, op: Callable[[Txn], T]) -> T:
        """Run one transaction on the system volume, with the rights of this node."""
        ctx = replace(ctx, grants=None, identity="")
        nonce = entries.REPORTS_GC_CYCLE
        nonce += self._env.random.randbytes(16 - len(nonce))
        async with self._running:
            try:
                return await self._run_in_session(ctx, mode, nonce, op)
            finally:
                closing = replace(ctx, deadline=self._env.clock.monotonic() + TIMEOUT)
                with trio.move_on_after(TIMEOUT, shield=True):
                    try:
                        withdrawal = WithdrawRequest(SYSTEM_VOLUME, nonce=nonce)
                        await self._volumes.ask(closing, session_rpc.WITHDRAW, withdrawal)
                    except DfsError as e:
                        log.debug("a session on the system volume may stay open: %s", e)

    async def _run_in_session[T](
        self, ctx: RequestContext, mode: str, nonce: bytes, op: Callable[[Txn], T]
    ) -> T:
        opening = OpenRequest(SYSTEM_VOLUME, mode=mode, nonce=nonce, name="history for a user")
        opened = await self._volumes.ask(ctx, session_rpc.OPEN, opening)
        received = opened.entries
        view = View(NodeCache(), opened.root, opened.covered, opened.params["salt"])
        while True:
            for number, entry in received:
                await self._fetching(view, partial(view.apply_entry, number, entry))
            if view.seq >= opened.seq:
                break
            watch = WatchRequest(SYSTEM_VOLUME, sid=opened.sid, have=view.seq, wait=0.0)
            news = await self._volumes.ask(ctx, watch_rpc.WATCH, watch)
            received = news.entries
            if news.reset is not None:
                view.reset(news.reset.root, news.reset.covered)

        def attempt() -> tuple[T, Txn]:
            txn = view.begin()
            return op(txn), txn

        result, txn = await self._fetching(view, attempt)
        if txn.effects:
            sent = ((tuple(txn.keys), tuple(txn.groups), tuple(txn.effects)),)
            commit = CommitRequest(
                SYSTEM_VOLUME,
                sid=opened.sid,
                no=1,
                base=txn.base,
                have=view.seq,
                txns=sent,
                oldest=0,
            )
            reply = await self._volumes.ask(ctx, session_rpc.COMMIT, commit)
            if reply.verdicts != (True,):
                raise Busy("the list of restore points has just changed: try again")
        return result

    async def _fetching[T](self, view: View, step: Callable[[], T]) -> T:
        while True:
            try:
                return step()
            except Missing as e:
                view.nodes.add(await self._blobs.get_many(e.hashes, timeout=TIMEOUT))


def _lasting(txn: Txn, volume: bytes) -> list[states.State]:
    """The history and the snapshots of a volume, without pins."""
    named = (state for state in states.snapshots(txn, volume) if states.until(state.name) is None)
    return [*states.history(txn, volume), *named]
