"""Idempotent requests about a volume that need no session, repeated through failovers."""

import logging

import trio

from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.errors import DfsError, Forbidden, InvalidArgument, NotFound, UnknownMethod
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method, by_name

log = logging.getLogger(__name__)

TIMEOUT = 2 * ATTEMPT_TIMEOUT  # seconds for one attempt, which may include a commit


async def ask_until_answered[RequestT: WireTuple, ReplyT: WireTuple](
    router: VolumeRouter,
    method: Method[RequestT, ReplyT],
    args: RequestT,
    *,
    deadline: float,
    waits: float,
    writes: bool = False,
    added_in: str = "0.4",
) -> ReplyT:
    """Return the reply, or raise a refusal. Raises `FsError` EIO after `deadline` seconds.

    `waits` is the time that a healthy node may take before another one is asked too. A request
    that `writes` to the journal fails with `FsError` ENOSPC if the disks are full. `added_in` is
    the first release that has the method.
    """
    if isinstance(method, str):  # COMPAT(0.5)
        method = by_name(method)
    give_up = trio.current_time() + deadline
    outdated = 0

    async def check(error: DfsError) -> None:
        nonlocal outdated
        if isinstance(error, UnknownMethod):
            outdated += 1
            if outdated >= len(router.replicas()):
                raise UnknownMethod(
                    f"a metadata node runs a release before {added_in}, which lacks {method.name}:"
                    " upgrade all nodes"
                ) from error
            return
        if isinstance(error, Forbidden) and router.access_denied:
            raise error
        if writes:
            await router.check_disks()
        if trio.current_time() > give_up:
            raise router.no_quorum(deadline, error) from error
        log.info("%s will be sent again: %s", method.name, error)

    return await router.ask_until(
        method,
        lambda: args,
        timeout=waits + TIMEOUT,
        waits=waits,
        final=(NotFound, InvalidArgument),
        check=check,
    )
