"""Reports a reader of past states to the volume's leader, and stops the reader if it is refused.

A `FixedSession` asks only for tree nodes and chunks, which any user may read by their IDs. The
reports are therefore its only requests that need a grant. They also list it as a client.

Only a refusal stops the reader. A snapshot is the way to rescue the files of a volume that has no
quorum, so the reader neither waits for an answer nor needs one.
"""

import contextlib
import logging
from collections.abc import AsyncIterator
from math import inf

import trio

from dfs.client.session.requests.sessionless import ask_until_answered
from dfs.client.session.router import VolumeRouter
from dfs.client.session.view.fixed import FixedSession
from dfs.client.session.watcher import DENIED_PAUSE
from dfs.errors import DfsError, Forbidden, UnknownMethod
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import volume_rpc
from dfs.wire.volume_fields import VolumeRequest

log = logging.getLogger(__name__)

INTERVAL = 1.0  # seconds between reports
DEADLINE = 10.0  # seconds for which one report is repeated
LEAVE_TIMEOUT = 0.5  # seconds for the last report, without which the leader lists it for 15 s more
UNKNOWN_PAUSE = 60.0  # seconds until a leader that did not know `vol.reader` is asked again


@contextlib.asynccontextmanager
async def reported(session: FixedSession, name: str) -> AsyncIterator[None]:
    """Make `session` a client with this name for the duration of the block.

    Its reads fail with EACCES while its user has no grant for the volume's history, and with EIO
    once it is evicted.
    """
    reporter = _PastReaderReporter(session, name)
    error: BaseException | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reporter.run)
        try:
            yield
        except trio.Cancelled:
            raise
        except BaseException as e:  # re-raised without an exception group
            error = e
        finally:
            nursery.cancel_scope.cancel()
            with trio.move_on_after(LEAVE_TIMEOUT, shield=True):
                await reporter.leave()
    if error is not None:
        raise error


class _PastReaderReporter:
    def __init__(self, session: FixedSession, name: str) -> None:
        self._session = session
        self._router = VolumeRouter(session.cluster, session.volume)
        self._request = volume_rpc.ReaderRequest(session.volume, name=name[:256], leaves=False)
        self._unknown_until = -inf
        self._may_be_listed = False

    async def run(self) -> None:
        session = self._session
        while not session.has_ended:
            pause = INTERVAL
            try:
                await self._report()
            except Forbidden as e:
                session.end_if_evicted(e)
                session.deny(str(e))
                pause = DENIED_PAUSE
            except DfsError as e:
                log.info("volume %s does not list this reader: %s", session.volume.hex(), e)
                pause = DENIED_PAUSE
            else:
                session.admit()
            await trio.sleep(pause)

    async def leave(self) -> None:
        if not self._may_be_listed:
            return
        try:
            await self._ask(volume_rpc.READER, self._request._replace(leaves=True), deadline=0.0)
        except DfsError as e:
            log.info(
                "volume %s lists this reader a little longer: %s", self._session.volume.hex(), e
            )

    async def _report(self) -> None:
        if trio.current_time() >= self._unknown_until:
            self._may_be_listed = True
            try:
                await self._ask(volume_rpc.READER, self._request)
            except DfsError as e:
                self._may_be_listed = False
                if not isinstance(e, UnknownMethod):
                    raise
                self._unknown_until = trio.current_time() + UNKNOWN_PAUSE
            else:
                return
        # COMPAT(0.6): it lists no readers, but this request needs the same grant.
        await self._ask(volume_rpc.WROTE, VolumeRequest(self._session.volume))

    async def _ask[RequestT: WireTuple, ReplyT: WireTuple](
        self, method: Method[RequestT, ReplyT], request: RequestT, deadline: float = DEADLINE
    ) -> None:
        await ask_until_answered(
            self._router, method, request, deadline=deadline, waits=0.0, added_in="0.7"
        )
