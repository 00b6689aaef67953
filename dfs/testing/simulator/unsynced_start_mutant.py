"""A mutant of every log: at start-up it only syncs what it found, and does not rewrite it."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dfs.chunkserver.store import recovery
from dfs.env import DiskFile
from dfs.metadata.journal import log as journallog
from dfs.metadata.store import wal

NAME = "trust-cache"
ABOUT = "a start only syncs what it found, and writes nothing of it again"


def _only_sync(file: DiskFile, *_: Any) -> None:
    file.fdatasync()


@contextmanager
def trusting_cache(mutant: str | None = NAME) -> Iterator[None]:
    """Apply this mutant inside the block if it is selected; see `dfs.disk.resync`."""
    places: list[tuple[Any, str]] = [
        (wal, "resync"), (journallog, "resync"), (recovery, "resync_range"),
    ]  # fmt: skip
    saved = [getattr(module, name) for module, name in places]
    try:
        if mutant == NAME:
            for module, name in places:
                setattr(module, name, _only_sync)
        yield
    finally:
        for (module, name), real in zip(places, saved, strict=True):
            setattr(module, name, real)
