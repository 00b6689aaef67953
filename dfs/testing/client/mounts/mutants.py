"""Faults that earlier versions of the client had, as patches of today's code."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from unittest import mock

import trio

from dfs.client.data.filelocks import FileLocks
from dfs.client.data.handles import HandleTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.reader import FileReader
from dfs.client.data.tasks import WaitingCaller, Work
from dfs.client.data.truncation import Truncator
from dfs.client.data.writing.change_queue import ChangeQueues
from dfs.client.data.writing.commits import FileCommitter
from dfs.client.data.writing.earlier_writes import EarlierWrites
from dfs.client.data.writing.write_failures import WriteFailures
from dfs.client.reintegration.reintegrator import Reintegration
from dfs.client.session.locking.lock_client import LockClient
from dfs.client.session.session import Session
from dfs.metadata.leader import service
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import Txn

MUTANTS = {
    "unfenced": "a conflict does not stop the programs",
    "early_rename": "a rename overtakes the writes of its file",
    "narrow_unlock": "an unlock commits only the locked file",
    "late_write": "a failed write lands on newer data",
    "provisional": "a reader sees appends at their provisional offsets",
    "contested": "a lock that another client has had is taken again",
    "own_truncation": "a truncation runs in its caller's task, and may commit without it",
    "own_commit": "a commit runs in its caller's task, and is repeated after a cancellation",
    "early_record": "the handoff log has an append as placed before its operation can fail",
    "hasty_snapshot": "a snapshot does not wait for the holders of leases and oplocks",
}

_run_in_queue = ChangeQueues.run
_read = FileReader.read
_make_operation = FileCommitter._make_operation


def _ignore(*_arguments: object) -> None:
    pass


async def _agree(*_arguments: object) -> bool:
    await trio.lowlevel.checkpoint()
    return True


async def _read_provisionally(*arguments: Any, **_options: object) -> Any:
    return await _read(*arguments, hides_appends=False)


def _in_callers_task(*, truncations: bool) -> Callable[..., Any]:
    async def run(queues: ChangeQueues, file: OpenFile, change: Work[Any]) -> Any:
        is_truncation = isinstance(change, partial) and "truncate" in change.func.__name__
        if is_truncation != truncations:
            return await _run_in_queue(queues, file, change)
        file.queued += 1
        try:
            async with file.turn:
                return await change(WaitingCaller())
        finally:
            queues._leave(file)

    return run


async def _truncate_then_cut(truncator: Truncator, file: OpenFile, size: int, *_: object) -> None:
    """Only a caller that is still there cuts the buffer and updates the cache."""
    now = truncator._clock.time_ns()
    if file.failures.in_doubt is not None:
        await truncator._commits.commit_in_turn(file)
    buffered = file.buffer.segments()
    await truncator._session.transact(
        lambda txn: truncator._contents.truncate(txn, file.ino, size, now), kept=True
    )
    cut = [segment for segment in buffered if segment.start >= size]
    truncator._commits._remove_segments(file, cut)
    if not file.buffer:
        truncator._dirty.drop(file)
    truncator._finish(file, size, now)


def _record_early(commits: FileCommitter, file: OpenFile, *rest: Any, **options: Any) -> Any:
    op = _make_operation(commits, file, *rest, **options)

    def recording(txn: Txn) -> Any:
        result = op(txn)
        if isinstance(txn, LocalTxn) and txn.on_applied is not None:
            if commits._session.rights(file.ino).writable:
                txn.on_applied()
            txn.on_applied = None
        return result

    return recording


_PATCHES: dict[str, list[tuple[object, str, Callable[..., Any]]]] = {
    "unfenced": [(Session, "fence", _ignore), (HandleTable, "revoke", _ignore)],
    "early_rename": [(EarlierWrites, "require_committed", _ignore)],
    "narrow_unlock": [(FileLocks, "_files_to_commit", lambda _, handle: [handle.file])],
    "late_write": [
        (WriteFailures, "guard", _ignore),
        (Reintegration, "_require_buffers_current", _agree),
    ],
    "provisional": [(FileReader, "read", _read_provisionally)],
    "contested": [(LockClient, "_ask_to_reclaim", _agree)],
    "own_truncation": [
        (ChangeQueues, "run", _in_callers_task(truncations=True)),
        (Truncator, "_truncate_in_turn", _truncate_then_cut),
    ],
    "own_commit": [(ChangeQueues, "run", _in_callers_task(truncations=False))],
    "early_record": [(FileCommitter, "_make_operation", _record_early)],
    "hasty_snapshot": [(service, "_flush_for_snapshot", _agree)],
}


@contextmanager
def broken(mutant: str | None) -> Iterator[None]:
    with ExitStack() as stack:
        for owner, name, replacement in _PATCHES[mutant] if mutant else ():
            stack.enter_context(mock.patch.object(owner, name, replacement))
        yield
