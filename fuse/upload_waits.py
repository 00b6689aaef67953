"""Timeouts that pause while the mount's writes move over a slow link, here and in `dfs umount`."""

import contextlib
from collections.abc import Callable, Iterator

import trio

from dfs.client.data.writing.uploads import ChunkUploader
from dfs.mounts.upload_note import RENEW_INTERVAL, UploadNote
from dfs.system.progress import MAX_TRANSFER

STEP = 0.5  # seconds by which a deadline moves at a time


@contextlib.contextmanager
def move_on_unless_uploading(seconds: float, uploads: ChunkUploader) -> Iterator[trio.CancelScope]:
    """As `trio.move_on_after`, without counting the time in which uploads make progress."""
    with trio.move_on_after(seconds) as scope:
        latest = scope.deadline + MAX_TRANSFER

        def extend() -> None:
            scope.deadline = min(latest, scope.deadline + STEP)

        with _on_progress(uploads, STEP, extend):
            yield scope


@contextlib.contextmanager
def showing_uploads(uploads: ChunkUploader) -> Iterator[None]:
    """Keep an `UploadNote` for the duration of a block."""
    with (
        contextlib.closing(UploadNote()) as note,
        _on_progress(uploads, RENEW_INTERVAL, note.renew),
    ):
        yield


@contextlib.contextmanager
def _on_progress(
    uploads: ChunkUploader, interval: float, call: Callable[[], None]
) -> Iterator[None]:
    """Make a call after each interval with progress. A nursery would wrap the block's errors."""
    scope = trio.CancelScope()

    async def watch() -> None:
        with scope:
            while True:
                await uploads.wait_running()
                await trio.sleep(interval)
                # The block may have ended between the end of the sleep and this step.
                if uploads.is_progressing() and not scope.cancel_called:
                    call()

    trio.lowlevel.spawn_system_task(watch)
    try:
        yield
    finally:
        scope.cancel()
