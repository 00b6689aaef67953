"""Tells `dfs health` when the file system on an image is full, which only the kernel can know."""

import logging
import subprocess
from collections.abc import Awaitable, Callable

import trio

from dfs.block.stack import BlockStack, is_raw, stack_at
from dfs.client.data.quotas.fullness import fullness
from dfs.mounts.conflict_sessions import ConflictReport

log = logging.getLogger(__name__)

KeepReport = Callable[[ConflictReport], Awaitable[None]]  # runs until it is cancelled
POLL = 10.0  # seconds
_STATFS = ("stat", "--file-system", "--format=%S %b %a %c %d", "--")


async def report_fullness(stack: BlockStack, keep_report: KeepReport) -> None:
    """Run `keep_report` for as long as a report applies. Ends with the stack."""
    watch = FullnessWatch(stack)
    report = None
    while stack.is_attached():
        async with trio.open_nursery() as nursery:
            if report is not None:
                nursery.start_soon(keep_report, report)
            report = await watch.wait_for_change(report)
            nursery.cancel_scope.cancel()


class FullnessWatch:
    """Measures a file system whenever its device has been written."""

    def __init__(self, stack: BlockStack) -> None:
        self._stack = stack
        self._writes = -1  # that the device had finished at the last measurement

    async def wait_for_change(self, known: ConflictReport | None) -> ConflictReport | None:
        """Return the report that replaces `known`, or None if no report applies any more."""
        while self._stack.is_attached():
            try:
                if (writes := self._stack.loop.finished_writes()) != self._writes:
                    found = await trio.to_thread.run_sync(self._measure, abandon_on_cancel=True)
                    self._writes = writes
                    if found != known:
                        return found
            except (OSError, subprocess.CalledProcessError) as e:
                log.info("the free space of the block volume is unknown: %s", e)
            await trio.sleep(POLL)
        return None

    def _measure(self) -> ConflictReport | None:
        for target in self._stack.targets():
            if is_raw(target):
                break
            # This process must never hold the last reference to the target.
            done = subprocess.run(  # noqa: S603 - a program of the system, named by our own code
                [*_STATFS, target.point], stdin=subprocess.DEVNULL, capture_output=True, check=True
            )
            if stack_at(target.point) == self._stack:  # Otherwise another file system has answered.
                return report_for(*map(int, done.stdout.split()))
        return None


def report_for(
    block_size: int, blocks: int, available: int, inodes: int, free_inodes: int
) -> ConflictReport | None:
    """Judge the result of statfs(2) as the quotas of an ordinary volume are judged."""
    used = (blocks - available) * block_size, inodes - free_inodes
    levels = [reached for reached, _ in fullness(*used, blocks * block_size, inodes)]
    if not levels:
        return None
    return ConflictReport.FULL if any(levels) else ConflictReport.NEARLY_FULL
