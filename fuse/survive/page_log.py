"""Keeps the dirty pages of a mapping from undoing a change that the dead process never saw.

The base for merging such pages ends with the process (`dfs.fuse.cache.pages.mapped_pages`). The log
therefore has the version of the content from which the kernel's pages are. If the successor finds
another one, it refuses those pages, and the program's `msync` or `close` fails.
"""

import logging
from contextlib import suppress
from functools import partial

import trio

from dfs.base.codec import pack, unpack
from dfs.client.filesystem import FileSystem
from dfs.fuse.cache.pages.mapped_pages import MappedPages
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.volume import items
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

INTERVAL = 0.25  # seconds between the updates of the record


class LoggedPageVersions:
    """The versions of the files that may be mapped."""

    def __init__(self, handoff: HandoffLog) -> None:
        self._handoff = handoff
        record = handoff.first(RecordKind.PAGE_VERSIONS)
        self._versions: dict[int, int] = dict(unpack(record)) if record else {}

    async def find_changed(self, fs: FileSystem) -> set[int]:
        """Return the files that have changed since the record. Call it before replaying writes.

        An inherited write lease proves that only the dead process has changed a file.
        """
        changed = set()
        for ino, version in () if fs.session.has_volume_lease else self._versions.items():
            found = await fs.session.peek(partial(_version, ino))
            if found not in (None, version) and not fs.session.rights(ino).writable:
                changed.add(ino)
        return changed

    async def run(self, fs: FileSystem, mapped: MappedPages) -> None:
        """Keep the record up to date until cancelled."""
        while True:
            if not (mapped.files or self._versions):
                await mapped.first_opened.park()
            await trio.sleep(INTERVAL)
            versions = {ino: v for ino, v in self._versions.items() if ino in mapped.files}
            for ino in mapped.settled_files():
                with suppress(Missing):  # The old version stays, which is the safe side.
                    if (version := _version(ino, LocalTxn(fs.session.view))) is not None:
                        versions[ino] = version
            if versions != self._versions:
                self._versions = versions
                self._record()

    def _record(self) -> None:
        try:
            self._handoff.put(RecordKind.PAGE_VERSIONS, 0, pack([*self._versions.items()]))
        except HandoffLogFull as e:
            log.warning("the versions of mapped files are not recorded for crash recovery: %s", e)


def _version(ino: int, txn: Txn) -> int | None:
    value = txn.get(items.inode_key(ino))
    return None if value is None else int(items.inode_fields(value)[items.F_DATAVER])
