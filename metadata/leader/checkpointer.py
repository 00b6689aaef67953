"""When a volume's journal is folded into its tree, and how commits wait for that.

The owner of the ballot folds the oldest entries since the last checkpoint and records the new tree
in the journal.  How a fold is done is the matter of `dfs.metadata.leader.checkpoint`.
"""

import logging

import trio

from dfs.base.clock import Clock
from dfs.errors import DfsError
from dfs.metadata.leader.checkpoint import TreeBuilder
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.replica import READ_BYTES, VolumeReplica
from dfs.metadata.leader.requests import Checkpoint
from dfs.metadata.leader.tail import kind_of
from dfs.metadata.leader.term import LeaderTerm
from dfs.metadata.leader.throttle import CommitThrottle
from dfs.volume import entries

log = logging.getLogger(__name__)

CHECKPOINT_BYTES = 16 << 20  # of journal, or a hundredth of the tree if that is more
CHECKPOINT_AGE = 300.0  # seconds, if there is anything to fold
REST_AFTER = 5.0  # seconds without any session: who opens the volume next wants a short journal
REST_BYTES = 256 << 10  # of journal that are worth that
MAX_CHECKPOINT_BYTES = (
    32 << 20
)  # of entries in one fold, at most: it takes some eight times that in memory
WINDOW_NAMES = 500_000  # keys and groups in the conflict window: fold to shorten it
SLOWED = 1.0  # seconds that a commit waits for checkpoints, at most
LOOKS = (0.001, 0.05)  # seconds between looks whether it still has to: shortest and longest


class Checkpointer:
    """Of one volume at one home; idle while another home owns the ballot."""

    def __init__(
        self, home: VolumeReplica, clock: Clock, nursery: trio.Nursery, folder: TreeBuilder
    ) -> None:
        """Nothing happens before `tick`."""
        self._home = home
        self._clock = clock
        self._nursery = nursery
        self._folder = folder
        self._pace = CommitThrottle()
        self._folding = False
        self._in_use_at = 0.0  # when a look found a session last

    def tick(self, now: float) -> None:
        """Begin a checkpoint if one is due."""
        term = self._home.term
        if term is None or not self._home.journal.is_leader:
            return
        if term.core.deletion is None and term.core.sessions:
            self._in_use_at = now
        if not self._folding and self._due(term.core, now):
            self._folding = True
            self._nursery.start_soon(self._checkpoint, term)

    def _due(self, core: LeaderCore, now: float) -> bool:
        home, tail = self._home, self._home.tail
        if not tail.uncovered or now < self._pace.retry_at:
            return False
        return (
            core.marked > core.covered
            or now - home.checkpoint_at >= CHECKPOINT_AGE
            or tail.uncovered_bytes >= checkpoint_bytes(core)
            or core.window_names > WINDOW_NAMES
            or (
                now - max(self._in_use_at, home.control_entry_at) >= REST_AFTER
                and tail.uncovered_bytes >= REST_BYTES
            )
        )

    async def _to_fold(self, core: LeaderCore) -> tuple[int, int, list[bytes]]:
        """The oldest entries after the last checkpoint: (seq of the last, bytes, DATA entries).

        They end at a MARK, if there is one among them: that state is kept.
        """
        upto, size, data = core.covered, 0, []
        most = checkpoint_bytes(core)
        while upto < core.seq and size < most:
            for seq, entry in self._home.journal.entries(upto, READ_BYTES):
                upto = seq
                size += len(entry)
                kind = kind_of(entry)
                if kind == entries.DATA:
                    data.append(entry)
                elif kind == entries.MARK and entries.marked(entries.decode(entry)) >= 0:
                    return upto, size, data
            await trio.lowlevel.checkpoint()  # reading may touch the disk
        return upto, size, data

    async def _checkpoint(self, term: LeaderTerm) -> None:
        """Fold the oldest entries into the tree and record it; harmless if another home does."""
        core, pace, name = term.core, self._pace, self._home.volume.hex()
        began, number = self._clock.monotonic(), core.gc_cycle
        try:
            covered = core.covered
            upto, size, data = await self._to_fold(core)
            if core.covered != covered:
                return  # it was rolled back: the entries do not belong to the tree any more
            root, tree_bytes = core.root, core.tree_bytes
            if data:
                root, tree_bytes = await self._folder(root, core.params.get("salt", b""), data)
            if not term.ended:
                await term.execute(Checkpoint(upto, root, tree_bytes, number))
            took = self._clock.monotonic() - began
            pace.checkpoint_done(size, took)
            left = self._home.tail.uncovered_bytes
            log.info(
                "volume %s: %d bytes checkpointed in %.2f s, %d remaining", name, size, took, left
            )
        except DfsError as e:
            pause = pace.checkpoint_failed(self._clock.monotonic())
            log.warning("volume %s: no checkpoint, next try in %.0f s: %s", name, pause, e)
        finally:
            self._folding = False
        self.tick(self._clock.monotonic())  # the next may be due already

    # ------------------------------------------------------------------------ the pace of commits

    def unthrottled(self, core: LeaderCore) -> bool:
        """Whether no commit has to wait."""
        return self._pace.unthrottled(self._home.tail.uncovered_bytes, checkpoint_bytes(core))

    async def throttle(self, size: int) -> None:
        """Let checkpoints catch up, for a while, before a commit of `size` bytes.

        Whatever is in no checkpoint yet is kept in memory, here and by every session.  A fold runs
        at a low priority: on a busy machine commits could outrun it for ever.
        """
        began, pace = self._clock.monotonic(), self._pace
        while (term := self._home.term) is not None:
            loose, fold = self._home.tail.uncovered_bytes, checkpoint_bytes(term.core)
            waited = self._clock.monotonic() - began
            wanted = SLOWED if pace.stalled(loose, fold) else pace.delay(size, loose, fold)
            if waited >= min(wanted, SLOWED):
                return
            await trio.sleep(min(max(LOOKS[0], wanted - waited), LOOKS[1]))


def checkpoint_bytes(core: LeaderCore) -> int:
    """Bytes of entries that are worth a fold, and that go into one."""
    return min(max(CHECKPOINT_BYTES, core.tree_bytes // 100), MAX_CHECKPOINT_BYTES)
