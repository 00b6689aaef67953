"""What has passed on this tree, over all runs of the full tier or of a later one."""

from collections import defaultdict
from collections.abc import Iterable
from pathlib import PurePosixPath

from tests.support.plugins.verdicts import Result, Verdict
from tests.tiers.membership import Tier
from tests.tiers.parts import is_file, parts_of
from tests.tiers.results import NEVER, Results
from tests.tiers.tree import SourceTree

NAMED_PARTS = 40  # A longer list counts the files of each directory.


class Progress:
    """The results of `parts` on the tree with which the run has started."""

    def __init__(self, tier: Tier, parts: list[str]) -> None:
        self._parts = parts
        self._results = Results(tier)
        self._existing = set(parts_of(Tier.ALL))
        self._stored: set[Verdict] = set()
        self.tree = SourceTree()

    def expected(self, parts: Iterable[str]) -> dict[str, float]:
        return {part: self._results.expected_seconds(part) for part in parts}

    def missing(self) -> list[str]:
        """The parts that have not passed, beginning with the oldest pass."""
        return self._results.stale(self.tree.digest, self._parts)

    def having(self, result: Result | None) -> list[str]:
        return [p for p in self._parts if self._results.result_on(self.tree.digest, p) is result]

    def store(self, verdicts: Iterable[Verdict]) -> None:
        """Record the new verdicts."""
        if new := set(verdicts) - self._stored:
            self._results.store(self.tree.digest, new, self._existing)
            self._stored |= new

    def report(self) -> list[str]:
        """The lines that say what has not passed."""
        lines = [f"failed   {part}" for part in self.having(Result.FAILED)]
        lines += [f"skipped  {part}" for part in self.having(Result.SKIPPED)]
        not_run = self.having(None)
        groups = defaultdict(list)
        for part in not_run:
            is_counted = len(not_run) > NAMED_PARTS and is_file(part)
            groups["/".join(PurePosixPath(part).parts[:2]) if is_counted else part].append(part)
        return lines + [f"not run  {self._describe(*group)}" for group in groups.items()]

    def _describe(self, directory: str, parts: list[str]) -> str:
        oldest = min(self._results.entry(part).passed_at for part in parts)
        minutes = max(self.expected(parts).values()) // 60 + 1
        when = "none" if oldest == NEVER else oldest
        if len(parts) == 1:
            return f"{parts[0]} (needs {minutes:.0f} min; last pass: {when})"
        details = f"the longest needs {minutes:.0f} min; oldest pass: {when}"
        return f"{len(parts)} files in {directory} ({details})"
