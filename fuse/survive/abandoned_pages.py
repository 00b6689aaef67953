"""The program that drops the pages of a `--trust-page-cache` mount that its supervisor gives up.

The last mount process may have been killed, or may never have reached the cluster. The supervisor
must stay small, so it leaves the handoff log and the sweep to this process.
"""

import sys

import trio

from dfs.fuse.cache.pages.page_sweeps import PageSweeps
from dfs.fuse.kernel.last_sweep import drop_last_pages
from dfs.fuse.survive.handle_log import LoggedHandles
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.request_log import LoggedRequestBuffer


async def _drop(handoff_log: int, device: int, device_number: str) -> None:
    log = HandoffLog(handoff_log)
    handles = LoggedHandles(log, lambda: 0, 0)
    inos = {handle.ino for handle in handles.inherited}
    unanswered = LoggedRequestBuffer(log, handles).inherited()
    await drop_last_pages(device, device_number, inos, PageSweeps(), unanswered)


if __name__ == "__main__":
    trio.run(_drop, int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
