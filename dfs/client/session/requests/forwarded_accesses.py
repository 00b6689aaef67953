"""Passing access times to the session whose lease covers their inodes."""

from contextlib import suppress

from dfs.base.ids import ROOT_INO, Ino
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.errors import UnknownMethod
from dfs.wire.methods import watch_rpc


async def forward_accesses(
    state: SessionState, root: Ino, accesses: tuple[watch_rpc.Access, ...]
) -> None:
    """See `Session.forward_accesses`."""
    request = watch_rpc.AccessedRequest(
        state.volume, sid=state.sid, root=root or ROOT_INO, accesses=accesses
    )
    with suppress(UnknownMethod):  # COMPAT(0.7): the times wait for the end of the lease.
        await state.router.ask(watch_rpc.ACCESSED, request, timeout=ATTEMPT_TIMEOUT)
