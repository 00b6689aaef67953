"""COMPAT(0.3): the salvage of a volume whose items are all in memory."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from dfs.volume import effects
from dfs.volume.fsck.check import check
from dfs.volume.fsck.repair import plan
from dfs.volume.fsck.salvage import PASSES, Fill, Gap, GapSalvage, JournalEffects, SalvagedVolume
from dfs.volume.overlay import Item, Overlay
from dfs.volume.trees import tree
from dfs.volume.trees.treeedit import Nodes


class Salvage:
    """A volume during its reconstruction."""

    def __init__(
        self,
        found: Iterable[Item],
        gaps: Sequence[Gap],
        fills: Sequence[Fill],
        journal: JournalEffects,
        covered: int,
    ) -> None:
        """`found` and `gaps` describe the tree at entry `covered`. `fills` cover all gaps."""
        self.gaps = list(gaps)
        self._job = GapSalvage(gaps, fills, journal, covered)
        self._base = dict(found) | self._job._content
        self._state = Overlay(self._base.get)

    def checkpoint(self) -> list[Item]:
        """The volume as far as it is known: at the checkpoint, until `complete` is called."""
        return list(self._state.merge(sorted(self._base.items()), b"", None))

    def prove(self, built: Mapping[bytes, bytes]) -> Nodes:
        """Close the gaps whose nodes are in `built`; return those nodes and their descendants."""
        roots = [gap.node for gap in self.gaps if gap.node in built]
        self.gaps = [gap for gap in self.gaps if gap.node not in built]
        return {
            name: built[name]
            for root in roots
            for name, _ in tree.reachable(lambda name: tree.decode(built[name]), root, set())
        }

    def complete(self, salt: bytes, now: int, mint: Callable[[], int]) -> SalvagedVolume:
        """Return the current volume, made consistent. See `repair.plan` for the parameters."""
        job = self._job
        state = self._state
        job.gaps = self.gaps
        job.catch_up(state)
        job.read(self.checkpoint())
        job.reconcile(state)
        job.splits.read(self.checkpoint())
        done = job.splits.apply(state, mint)
        for _ in range(PASSES):
            planned = plan(self.checkpoint(), salt, now, mint)
            done += planned.done
            if not planned.effects:
                break
            effects.apply(state, planned.effects)
        findings = check(content := self.checkpoint(), salt)
        for _step in job.note_links((ino, [*links]) for ino, links in findings.links.items()):
            pass
        outcome = job.report(state, findings.path, findings, done)
        outcome.content = content
        return outcome
