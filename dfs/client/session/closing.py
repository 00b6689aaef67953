"""Ending a session at its home, also one whose opening was cancelled or never answered.

A session that stays open counts as a user of the volume: deleted files keep their space for it, and
writers wait before they get the delegation.  The home notices its silence only after minutes, so
the client tries to end it.  That is best effort, and never holds the caller up for long.
"""

import logging
from typing import Any

import trio

from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.errors import DeadlineExceeded, DfsError, NotFound, UnknownMethod

log = logging.getLogger(__name__)

BRIEF = 1.0  # seconds to wait after an open has failed; the home goes on without the client


async def close(homes: VolumeRouter, volume: bytes, sid: int) -> None:
    """End an open session."""
    try:
        await _ask(homes, "vol.close", (volume, sid), ATTEMPT_TIMEOUT + BRIEF)
    except DfsError as e:
        log.debug("session %x at volume %s may stay open: %s", sid, volume.hex(), e)


async def withdraw(homes: VolumeRouter, volume: bytes, mode: str, nonce: bytes) -> None:
    """End the session that an open with this nonce has made, or may still make."""
    try:
        try:
            await _ask(homes, "vol.withdraw", (volume, nonce), BRIEF)
        except UnknownMethod:  # an older home: repeating the open is the way to learn the id
            sid, *_ = await _ask(homes, "vol.open", (volume, mode, nonce, ""), ATTEMPT_TIMEOUT)
            await close(homes, volume, sid)
    except DfsError as e:
        log.debug("a session at volume %s may stay open: %s", volume.hex(), e)


async def _ask(homes: VolumeRouter, method: str, args: tuple[Any, ...], seconds: float) -> Any:
    """Ask one home after the other, for so many seconds; raises the last failure."""
    error: DfsError = DeadlineExceeded(f"no replica answered {method} in time")
    with trio.move_on_after(homes.stretch(seconds)):
        for _ in homes.numbers():
            try:
                return await homes.ask_any(method, args, timeout=2 * ATTEMPT_TIMEOUT)
            except (UnknownMethod, NotFound):
                raise
            except DfsError as e:
                error = e
    raise error
