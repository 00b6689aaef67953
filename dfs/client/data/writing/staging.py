"""Staging: committing a medium-sized file locally before its chunk is stored.

tar, cp and rsync write a file, set its times and close it. Each of these steps must follow the
data, so the program would wait for a durable chunk once for each file. Under a write lease, the
data is instead *staged*: it is committed as inline extents, like that of a small file. Its batch
stays open until it is due (`dfs.client.session.commit.write_lease`). All of its staged files are
then uploaded together, and their extents are replaced within that batch. A batch holds only final
values, so the journal never sees the bytes.

Both steps are ordinary operations, and each leaves the file complete. The order that a crash
preserves, reads, intents, reintegration and `--survive` therefore need no knowledge of staging.
Each file has its own chunk, because a surviving file would keep the data of a purged one.

If the chunkservers fail or are full, the batch is sent with the bytes, which draining moves later.
A recall or a deletion thus never depends on chunkservers. Files are staged only shortly after an
upload has succeeded, so the next program to close a file meets the failure itself.
"""

import logging
from collections.abc import Collection, Iterator
from functools import partial
from math import inf

import trio

from dfs.client.data.quotas.quota import Quota
from dfs.client.data.stray_extents import StrayExtents
from dfs.client.data.tasks import BackgroundTasks, WaitingCaller
from dfs.client.data.writing.uploads import ChunkUploader
from dfs.client.data.writing.writebuffer import ChunkUpload
from dfs.client.session.commit.pace import BACKLOG_SECONDS
from dfs.client.session.commit.retained_chunks import retain
from dfs.client.session.commit.staged_batch import StagedBatch
from dfs.client.session.commit.write_lease import MAX_STAGED_FILE
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.volume import extents, items
from dfs.volume.ageing import SMALL_FILE
from dfs.volume.effects import TYPE_BYTE
from dfs.volume.view import Txn, View

log = logging.getLogger(__name__)

TRUST = 2.0  # seconds after a successful upload in which files are staged
TIMEOUT = 2 * BACKLOG_SECONDS  # for the uploads of a batch; the leader waits 15 s for a recall
PASSES = 2  # The second one finds the files that were changed or copied during the first.
_OFFSET_ZERO = bytes(8)


class _StagedFile:
    """The adjacent inline extents with which a file begins, as far as one batch has them."""

    def __init__(self, view: View, keys: Collection[bytes], ino: int) -> None:
        self.ino = ino
        self.found: dict[bytes, bytes] = {}  # the items
        self.pieces: list[bytes] = []
        self.length = 0
        while (key := items.extent_key(ino, self.length)) in keys and (value := view.changed(key)):
            (extent,) = extents.decode([(key, value)])
            if extent.data is None or extent.end > items.MAX_EXTENT:
                break
            self.found[key] = value
            self.pieces.append(extent.data)
            self.length = extent.end

    def replace(self, txn: Txn, chunk_id: bytes) -> bool:
        """Refer to the chunk instead, unless one of the extents has changed."""
        if any(txn.get(key) != value for key, value in self.found.items()):
            return False
        first = items.extent_key(self.ino, 0)
        txn.delete_range(first, items.extent_key(self.ino, self.length))
        txn.put(first, items.encode_chunk(self.length, chunk_id, 0, self.length))
        return True


class FileStager:
    """Decides which files of one session are staged, and stores them when their batch is due."""

    def __init__(
        self,
        session: Session,
        quota: Quota,
        uploads: ChunkUploader,
        strays: StrayExtents,
        tasks: BackgroundTasks,
    ) -> None:
        self._session = session
        self._quota = quota
        self._uploads = uploads
        self._strays = strays
        self._tasks = tasks
        self._now = session.cluster.clock.monotonic
        self._trusted_until = -inf
        self._is_storing = False
        session.set_staged_writer(self._store_batch)

    def has_room(self, size: int) -> bool:
        """Whether a file of this size may be staged now.

        While a batch is being stored, a file uploads its own chunk. That takes about as long, and
        lets the batch end.
        """
        return (
            not self._is_storing
            and self._now() < self._trusted_until
            and not (self._quota.full or self._quota.full_of_data)
            and self._session.may_stage(size)
        )

    def note_upload(self, size: int, seconds: float) -> None:
        """Record that a file's own commit has uploaded so many bytes."""
        if SMALL_FILE < size <= MAX_STAGED_FILE and seconds < BACKLOG_SECONDS:
            self._trusted_until = self._now() + TRUST
            self._session.note_upload(size, seconds)

    async def _store_batch(self, batch: StagedBatch) -> None:
        """Replace the batch's staged data by chunks if that is possible in time. Never raises."""
        self._is_storing = True
        try:
            with trio.fail_after(TIMEOUT):
                await self._tasks.run_for_caller(partial(self._store, batch))
        except (DfsError, trio.TooSlowError) as e:
            log.info("some new files go through the journal: %s", str(e) or "their upload is slow")
            self._trusted_until = -inf
        finally:
            self._is_storing = False

    async def _store(self, batch: StagedBatch, caller: WaitingCaller) -> None:
        for _ in range(PASSES):
            if not batch.is_open:
                return
            found = _staged_files(self._session.view, batch.keys)
            uploads = {file: ChunkUpload(file.pieces) for file in found}
            if not uploads:
                return
            for upload in uploads.values():
                self._uploads.start(upload, durable=True)
            oldest = await self._uploads.wait_durable([*uploads.values()])
            caller.require_waiting()
            self._trusted_until = self._now() + TRUST
            if oldest >= self._session.min_gc_epoch:  # Otherwise a GC cycle may delete the chunks.
                batch.amend(partial(self._replace, uploads), oldest)

    def _replace(self, uploads: dict[_StagedFile, ChunkUpload], txn: Txn) -> None:
        for file, upload in uploads.items():
            if file.replace(txn, upload.chunk_id):
                retain(txn, upload.chunk_id, upload.encoded)
                offsets = map(items.suffix_u64, file.found)
                self._strays.remove_spilled(file.ino, offsets, file.length)


def _staged_files(view: View, keys: Collection[bytes]) -> Iterator[_StagedFile]:
    for key in keys:
        if key[TYPE_BYTE] == items.EXTENT and key.endswith(_OFFSET_ZERO):
            ino, _, _ = items.split_key(key)
            file = _StagedFile(view, keys, ino)
            if file.length > SMALL_FILE:
                yield file
