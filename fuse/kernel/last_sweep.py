"""Drops the pages of the files that are still open when a `--trust-page-cache` mount ends.

The kernel would serve those pages for ever, even after the device is closed. All requests fail
during the sweep. A READ that succeeded would bring its pages back, and an unanswered one would keep
them locked.
"""

import errno
import logging
import os
from collections.abc import Collection, Iterable

import trio

from dfs.base.codec import Buffer
from dfs.fuse import protocol as wire
from dfs.fuse.cache.pages.page_sweeps import PageSweeps, SweepStart
from dfs.fuse.processes.guard import abort_connection

log = logging.getLogger(__name__)

TIMEOUT = 30.0  # seconds


async def drop_last_pages(
    device: int,
    device_number: str,
    inos: Collection[int],
    sweeps: PageSweeps,
    unanswered: Iterable[bytes] = (),
) -> None:
    """Sweep these files, even if the caller is cancelled. No request loop may be running.

    `unanswered` has the requests that an earlier process has read from the device.
    """
    for request in unanswered:
        _refuse(device, request)
    with trio.move_on_after(TIMEOUT, shield=True) as limit:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_refuse_requests, device)
            await sweeps.wait()  # Pages may have come back behind an earlier sweep.
            await sweeps.begin(device, map(SweepStart, inos))
            await sweeps.wait()
            nursery.cancel_scope.cancel()
    if limit.cancelled_caught:
        log.error("the kernel has not dropped all pages: stop the programs that use the mount")
        abort_connection(device_number)  # A blocked sweep would keep the device open for ever.


async def _refuse_requests(device: int) -> None:
    buffer = bytearray(wire.MAX_REQUEST)
    while True:
        await trio.lowlevel.wait_readable(device)
        try:
            os.readv(device, (buffer,))
        except OSError as e:
            if e.errno in (errno.ENODEV, errno.ECONNABORTED):  # unmounted
                return
            if e.errno not in (errno.EAGAIN, errno.ENOENT):  # Those mean a withdrawn request.
                raise
        else:
            _refuse(device, buffer)


def _refuse(device: int, request: Buffer) -> None:
    """Reply with the error that a closed device gives."""
    head = wire.RequestHeader(*wire.HEAD.unpack_from(request))
    try:
        os.write(device, wire.OUT.pack(wire.OUT.size, -errno.ENOTCONN, head.unique))
    except OSError as e:
        log.debug("the kernel awaits no reply to %s: %s", head, e)
