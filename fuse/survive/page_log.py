"""Keeps the dirty pages of a mapping from undoing a change that the dead process never saw.

The base for merging such pages ends with the process (`dfs.fuse.cache.pages.mapped_pages`). The log
therefore has the version of the content from which the kernel's pages are. If the successor finds
another one or none, it refuses those pages, and the program's `msync` or `close` fails.
"""

import logging
from collections.abc import Iterable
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
OVERTAKEN = -1  # in the place of a version, as long as the pages need a base


class LoggedPageVersions:
    """The versions of the files that may be mapped."""

    def __init__(self, handoff: HandoffLog) -> None:
        self._handoff = handoff
        record = handoff.first(RecordKind.PAGE_VERSIONS)
        self._versions: dict[int, int] = dict(unpack(record)) if record else {}

    async def find_changed(self, fs: FileSystem, mappable: Iterable[int]) -> set[int]:
        """Return the files whose pages may be outdated. Call it before replaying writes."""
        return {ino for ino in mappable if await self._may_have_changed(fs, ino)}

    async def _may_have_changed(self, fs: FileSystem, ino: int) -> bool:
        version = self._versions.get(ino)
        if version == OVERTAKEN:
            return True
        # An inherited write lease proves that only the dead process has changed the file since.
        if fs.session.has_volume_lease:
            return False
        found = await fs.session.peek(partial(_version, ino))
        if found in (None, version) or fs.session.rights(ino).writable:
            return False
        return version is not None or fs.session.has_peers

    def _note_overtaken(self, ino: int) -> None:
        if self._versions.get(ino) != OVERTAKEN:
            self._versions[ino] = OVERTAKEN
            self._record()

    async def run(self, fs: FileSystem, mapped: MappedPages) -> None:
        """Keep the record up to date until cancelled."""
        mapped.on_overtaken = self._note_overtaken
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
