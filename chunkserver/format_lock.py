"""A chunkserver's part in the format switch (`metadata/kv/format_switch.py`).

An older release would quarantine paged chunks, and its recovery drops chunks before it has asked
any other node. The directory itself must therefore refuse that release, through its `MARKER`.
"""

from pathlib import Path

import trio

from dfs.cluster.formats import NEWEST, PAGED, PLAIN, require_known
from dfs.daemon.datadir import MARKER, lock_out_older_releases
from dfs.disk.real import RealDisk
from dfs.env import Answer, Disk, RequestContext
from dfs.system.vfs import pathcheck
from dfs.wire.methods import reg_rpc


class ChunkFormatLock:
    """Marks the directory when the cluster switches, or when this server joins after the switch."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        # A daemon has just read the marker. A program that embeds a node needs none, and no daemon
        # of any release accepts its directory. A marker that vanishes later is an error.
        self._has_marker = isinstance(disk, RealDisk) and pathcheck.exists(
            Path(disk.path(), MARKER)
        )
        self._in_use = PLAIN  # as far as this process has heard
        self._marking = trio.Lock()

    async def adopt(self, number: int) -> None:
        """Durably prepare for a format. Raises `ConfigError` if it is unknown, or disk errors."""
        require_known(number)
        async with self._marking:
            if self._in_use < PAGED <= number and self._has_marker:
                await self._disk.run(lock_out_older_releases, self._disk)
            self._in_use = max(self._in_use, number)

    async def on_survey(
        self, _ctx: RequestContext, request: reg_rpc.RegFormatRequest, _data: memoryview
    ) -> Answer[reg_rpc.RegFormatReply]:
        """Handle `reg.format`."""
        await self.adopt(request.in_use)
        return reg_rpc.RegFormatReply(self._in_use, created_with=NEWEST, newest=NEWEST), b""
