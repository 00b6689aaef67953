"""What the parts of one copy share: its two trees, its options, its totals and its errors."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal, Protocol

from dfs.client.transfer.exclusions import ExcludePatterns
from dfs.client.transfer.tree import FileTree, TreeEntry
from dfs.errors import FsError

Action = Literal["mkdir", "copy", "link", "update", "delete"]


@dataclass(frozen=True, slots=True)
class SyncOptions:
    """How to copy. The defaults are those of `dfs sync`."""

    existing: Literal["update", "replace", "refuse"] = "update"
    """What happens to a file that the target has. "update" also changes existing directories."""
    preserve: bool = True  # owner, group, mode and ACL; otherwise, those of a new or replaced file
    xattrs: bool = True
    delete: bool = False
    checksum: bool = False
    dry_run: bool = False
    bandwidth: int = 0  # bytes per second; 0 is unlimited
    exclude: ExcludePatterns = field(default_factory=ExcludePatterns)
    lenient: bool = False
    """Prefer an inexact copy to an error, as `put` and `get` do. README.md lists the cases."""
    delete_before: bool = False  # with `delete`
    max_delete: int | None = None  # If more names are to be deleted, none is.
    keep_newer: bool = False

    def skips(self, original: TreeEntry, present: TreeEntry) -> bool:
        """Whether `keep_newer` protects a file of the target."""
        return self.keep_newer and not present.is_dir and present.mtime > original.mtime


@dataclass(slots=True)
class SyncTotals:
    """What a copy has done, or would do in a dry run."""

    files: int = 0  # copied or linked
    directories: int = 0  # created
    updated: int = 0  # files and directories whose attributes alone differed
    deleted: int = 0
    unchanged: int = 0  # files
    bytes: int = 0  # the sizes of the copied files
    bytes_shared: int = 0  # the part of `bytes` that was copied by reference
    errors: int = 0
    bytes_fetched: int = 0  # the part of `bytes` that downloads read from the volume; no holes
    bytes_reused: int = 0  # the part that they found on the local disk instead


class SyncObserver(Protocol):
    """Receives the events of a copy."""

    def changed(self, action: Action, path: str) -> None:
        """A path in the target was changed."""

    def failed(self, path: str, error: FsError | OSError) -> None:
        """A path could not be read or written. The copy continues unless this raises."""

    def notice(self, text: str) -> None:
        """Something was left undone on purpose."""

    def progress(self, expected: int, done: int) -> None:
        """More bytes of the source were found, or were dealt with."""


class SourceError(Exception):
    """Carries an error of the source from `SyncJob.reading` to `SyncJob.attempt`."""

    def __init__(self, path: str, error: FsError | OSError) -> None:
        self.path = path
        self.error = error


@dataclass(frozen=True, slots=True)
class SyncJob:
    """One copy. If both sides are the same live volume, they must be the same object."""

    source: FileTree
    target: FileTree
    options: SyncOptions
    observer: SyncObserver
    totals: SyncTotals = field(default_factory=SyncTotals)
    error_codes: set[int | None] = field(default_factory=set)  # those that the target has returned

    @contextlib.contextmanager
    def attempt(self, path: bytes) -> Iterator[None]:
        """Report an error of the block as one of this path in the target, and continue."""
        try:
            yield
        except SourceError as e:
            self.totals.errors += 1
            self.observer.failed(e.path, e.error)
        except (FsError, OSError) as e:
            self.totals.errors += 1
            self.error_codes.add(e.errno)
            self.observer.failed(self.target.describe(path), e)

    @contextlib.contextmanager
    def reading(self, path: bytes) -> Iterator[None]:
        """Inside `attempt`, attribute the errors of the block to this path in the source."""
        try:
            yield
        except (FsError, OSError) as e:
            raise SourceError(self.source.describe(path), e) from e

    def record(self, action: Action, path: bytes) -> None:
        """Count and report a change of the target."""
        match action:
            case "mkdir":
                self.totals.directories += 1
            case "copy" | "link":
                self.totals.files += 1
            case "update":
                self.totals.updated += 1
            case "delete":
                self.totals.deleted += 1
        self.observer.changed(action, self.target.describe(path))
