"""Keeps a stalled call from creating what its retry has created and a later call has deleted.

No call would ever delete that volume or snapshot. A name may be used again, so a deletion leaves no
record. Instead, the transaction that finds the name free checks that the orchestrator still waits
for this call, and so has not yet repeated it. If the process stalls after that check, the retry's
write of the name conflicts with the transaction, which then runs and checks again.

A sidecar that was frozen together with the driver may still wait after it has lost its leadership.
The transaction therefore also looks for writes of the name since the call has opened the registry.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, cast

from dfs.client.registry import Registry
from dfs.client.session.session import Session
from dfs.csi.refusal import Refused
from dfs.volume.view import Txn

# Tells whether the caller of the current call has neither disconnected nor reached its deadline.
CALLER_WAITS: ContextVar[Callable[[], bool]] = ContextVar("caller_waits", default=lambda: True)


def check_not_late(txn: Txn, key: bytes, since: int) -> None:
    """Raise `Refused` if a call that began at entry `since` may no longer create an item."""
    if txn.get(key) is not None:
        return
    caller_waits = CALLER_WAITS.get()
    if not caller_waits():
        raise Refused("ABORTED", "the caller has stopped waiting, so nothing is created: retry")
    if txn.view.changed_since(since, (key,), ()):
        raise Refused("ABORTED", "another call may have deleted what this one creates: retry")


def guarded(volumes: Registry, key: bytes) -> Registry:
    """Return the registry with `check_not_late` in every transaction.

    That covers empty volumes, clones and joining sites, which write their names in different ways.
    """
    checked = Registry(volumes.cluster, cast("Session", _GuardedSession(volumes.session, key)))
    checked.found = volumes.found
    return checked


class _GuardedSession:
    def __init__(self, session: Session, key: bytes) -> None:
        self._session = session
        self._key = key
        self._since = session.view.seq

    def __getattr__(self, name: str) -> object:
        return getattr(self._session, name)

    async def transact[T](self, op: Callable[[Txn], T], **options: Any) -> T:
        def checked(txn: Txn) -> T:
            check_not_late(txn, self._key, self._since)
            return op(txn)

        return await self._session.transact(checked, **options)
