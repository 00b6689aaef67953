"""Ending a session at the leader, including one whose open request was never answered.

A session that stays open keeps deleted files alive and delays the write lease of other clients,
and it expires only after minutes. Closing is best effort and never blocks the caller for long.
"""

import logging

import trio

from dfs.base.ids import SessionId
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.errors import DeadlineExceeded, DfsError, NotFound, UnknownMethod
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import session_rpc
from dfs.wire.volume_fields import SessionRequest

log = logging.getLogger(__name__)

# seconds to wait for a withdrawal; the leader completes it without the client
WITHDRAWAL_TIMEOUT = 1.0


async def close(router: VolumeRouter, volume: bytes, sid: SessionId) -> None:
    """End an open session."""
    try:
        await fence(router, volume, sid)
    except DfsError as e:
        log.debug("session %x at volume %s may stay open: %s", sid, volume.hex(), e)


async def fence(router: VolumeRouter, volume: bytes, sid: SessionId) -> None:
    """End a session unless it has ended. Raises `DfsError` if it may still commit."""
    request = SessionRequest(volume, sid=sid)
    await _ask(router, session_rpc.CLOSE, request, ATTEMPT_TIMEOUT + WITHDRAWAL_TIMEOUT)


async def leave_locks(router: VolumeRouter, volume: bytes, sid: SessionId, nonce: bytes) -> None:
    """`fence` a session whose locks the client wants back.

    After `vol.close`, the leader expects no return, and may lend the locks to another session at
    once. After a withdrawal, it keeps their history.
    """
    request = session_rpc.WithdrawRequest(volume, nonce=nonce)
    try:
        await _ask(router, session_rpc.WITHDRAW, request, ATTEMPT_TIMEOUT + WITHDRAWAL_TIMEOUT)
    except UnknownMethod:  # Such a leader has no history either.
        await fence(router, volume, sid)


async def withdraw(router: VolumeRouter, volume: bytes, mode: str, nonce: bytes) -> None:
    """End the session that an open request with this nonce has created or may still create."""
    try:
        try:
            request = session_rpc.WithdrawRequest(volume, nonce=nonce)
            await _ask(router, session_rpc.WITHDRAW, request, WITHDRAWAL_TIMEOUT)
        except UnknownMethod:  # An older leader reveals the session ID if the open is repeated.
            repeated = session_rpc.OpenRequest(volume, mode=mode, nonce=nonce, name="")
            opened = await _ask(router, session_rpc.OPEN, repeated, ATTEMPT_TIMEOUT)
            await close(router, volume, opened.sid)
    except DfsError as e:
        log.debug("a session at volume %s may stay open: %s", volume.hex(), e)


async def _ask[RequestT: WireTuple, ReplyT: WireTuple](
    router: VolumeRouter, method: Method[RequestT, ReplyT], request: RequestT, seconds: float
) -> ReplyT:
    """Try each replica once within a time limit; raises the last failure."""
    error: DfsError = DeadlineExceeded(f"no replica answered {method.name} in time")
    with trio.move_on_after(router.stretch(seconds)):
        for _ in router.replicas():
            try:
                return await router.ask_any(method, request, timeout=2 * ATTEMPT_TIMEOUT)
            except UnknownMethod, NotFound:
                raise
            except DfsError as e:
                error = e
    raise error
