"""What the results of a mount's calls have promised about each of its changes.

No call says that a mount has crashed. A crashed mount is one whose syncs no longer succeed, so its
last changes never become `durable`, and they alone may be missing.

A change is *promised* if its call succeeded and its loss is not excused (see `_is_excused`). It is
*published* once other mounts can see it. Most calls publish their own change, but a buffered write
needs a later *commit*, such as `close` or `fsync`. A change is *settled* once no new change can
overtake it, *durable* once no crash may lose it, and *kept* if it ever becomes durable. A *mishap*
is a call during which the mount may have dropped buffered writes.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf

from dfs.testing.client.mounts.history import CallKind, CallResult, MountCall

BUFFERED = (CallKind.WRITE, CallKind.APPEND)
SYNCS = (CallKind.FSYNC, CallKind.FSYNCDIR, CallKind.SYNCFS)
_COMMIT_ALL = (CallKind.UNLOCK, CallKind.SYNCFS)  # These commit the writes to all files.
# These commit the writes to their own file.
_COMMIT_ONE = (CallKind.CLOSE, CallKind.FSYNC, CallKind.RENAME, CallKind.LINK)
_REPORT_LOSSES = (*BUFFERED, CallKind.TRUNCATE, CallKind.FSYNC, CallKind.CLOSE, CallKind.UNLOCK)


@dataclass(eq=False, slots=True)
class PromisedChange:
    """A call that changes places. Each time is one by which the fact holds; `inf` is never."""

    call: MountCall
    promised: bool = False  # It has succeeded, and no later call has reported it as failed.
    publisher: MountCall | None = None  # the call that has made it visible to other mounts
    settled: float = inf  # It precedes each change that begins later, if it takes effect at all.
    durable: float = inf
    seen_by_own_mount: float = inf
    carries: list[PromisedChange] = field(default_factory=list)  # a rename's or link's writes

    @property
    def published(self) -> float:
        return inf if self.publisher is None else self.publisher.end

    @property
    def is_kept(self) -> bool:
        return self.durable < inf


class MountPromises:
    """The changes of one mount."""

    def __init__(self, calls: list[MountCall]) -> None:
        """`calls` are all calls of the mount, in the order in which they began."""
        self.changes = {call: PromisedChange(call) for call in calls if call.changes}
        self._syncs = [c for c in calls if c.kind in SYNCS and c.result is CallResult.DONE]
        self.last_sync = max((call.start for call in self._syncs), default=-inf)
        self._mishaps = [call for call in calls if _may_drop_writes(call)]
        self._by_descriptor = defaultdict(list)
        for call in calls:
            if call.kind in _REPORT_LOSSES:
                self._by_descriptor[call.descriptor].append(call)
        commits = [call for call in calls if call.kind in (*_COMMIT_ALL, *_COMMIT_ONE)]
        starts = [call.start for call in commits]
        for call, change in self.changes.items():
            if call.kind in BUFFERED and call.result is CallResult.DONE:
                later = commits[bisect_left(starts, call.end) :]
                self._judge_write(change, (each for each in later if _commits(each, call.ino)))
                continue
            change.settled = call.end
            if call.result is CallResult.DONE:
                change.promised = True
                change.publisher = call

    def _judge_write(self, write: PromisedChange, commits: Iterable[MountCall]) -> None:
        """Fill in a buffered write from the commits that began after it.

        The successful commit that ends first is the publisher. A rename or link that began by then
        *carries* the write: if it becomes durable, the write does too.
        """
        publisher = None
        carriers = []
        for call in commits:
            if publisher is not None and call.start > publisher.end:
                break
            if call in self.changes:
                carriers.append(self.changes[call])
            if call.result in (CallResult.DONE, CallResult.FAILED) and call not in self.changes:
                write.settled = min(write.settled, call.end)
            if call.result is CallResult.DONE and (publisher is None or call.end < publisher.end):
                publisher = call
        write.promised = not self._is_excused(write.call, publisher)
        if write.promised:
            write.publisher = publisher
            write.settled = min(write.settled, write.published)
            if publisher is not None and publisher.kind in SYNCS:
                write.durable = publisher.end
            for carrier in carriers:
                carrier.carries.append(write)

    def _is_excused(self, write: MountCall, publisher: MountCall | None) -> bool:
        """Whether the write's failure was reported, or its program did not wait for the report."""
        published = inf if publisher is None else publisher.end
        mishaps = [
            call
            for call in self._mishaps
            if call.start < published
            and (call.ino == write.ino or call.kind in (*_COMMIT_ALL, CallKind.RELEASE))
        ]
        if not mishaps:
            return False
        for call in self._by_descriptor[write.descriptor]:
            if call.start < write.end:
                continue
            if call.result is CallResult.FAILED:
                return True
            if call.result is CallResult.DONE and (call is publisher or call.start > published):
                return False
        return any(call.kind is not CallKind.RELEASE for call in mishaps)

    def extend_prefix(self) -> None:
        """Make each published change durable that precedes a sync or another durable change."""
        # A proof (start, end) says that all that was published before `start` is durable by `end`.
        proofs = [(call.start, call.end) for call in self._syncs]
        for change in self.changes.values():
            if not change.is_kept:
                continue
            for write in change.carries:
                write.durable = min(write.durable, change.durable)
            if change.publisher is not None or change.call.kind not in BUFFERED:
                proofs.append((change.call.start, change.durable))
        proofs.sort()
        durable = inf
        for change in sorted(self.changes.values(), key=lambda each: -each.published):
            while proofs and proofs[-1][0] > change.published:
                durable = min(durable, proofs.pop()[1])
            change.durable = min(change.durable, durable)


def _commits(call: MountCall, ino: int) -> bool:
    return call.kind in _COMMIT_ALL or call.ino == ino


def _may_drop_writes(call: MountCall) -> bool:
    if call.kind is CallKind.RELEASE:
        return call.hold is not None  # It is an unlock that cannot return its error.
    if call.kind is CallKind.TRUNCATE:
        return call.result is not CallResult.DONE
    return call.result is CallResult.FAILED
