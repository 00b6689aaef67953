"""The stored durations of the default tier and the gate, and their budgets.

`durations/TIER.tsv` has a line for each part of a tier: CPU seconds, elapsed seconds and the name.
`tests/run.sh --record` writes these files.
"""

import re
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from tests.tiers.membership import Tier
from tests.tiers.parts import parts_of

DIRECTORY = Path(__file__).with_name("durations")
BUDGETS = {Tier.DEFAULT: 450, Tier.GATE: 2800}  # CPU seconds
COSTLIEST = 10  # files that the message about a budget names
LINE = re.compile(r"(?P<cpu>\d+(\.\d+)?)\t(?P<elapsed>\d+(\.\d+)?)\t(?P<name>.+)")


@dataclass(frozen=True)
class Duration:
    cpu: float = 0
    elapsed: float = 0

    def __add__(self, other: Duration) -> Duration:
        return Duration(self.cpu + other.cpu, self.elapsed + other.elapsed)


def read(path: Path) -> dict[str, Duration]:
    """Read a table of durations.  The lines of one file, or of its single tests, are added up."""
    table: dict[str, Duration] = {}
    for number, line in enumerate(path.read_text().splitlines(), start=1):
        fields = LINE.fullmatch(line)
        if not fields:
            raise ValueError(
                f"{path}:{number}: {line!r} is not CPU seconds, elapsed seconds and a name, "
                "separated by tabs: correct or delete the line"
            )
        duration = Duration(float(fields["cpu"]), float(fields["elapsed"]))
        part = fields["name"].partition("::")[0]
        table[part] = table.get(part, Duration()) + duration
    return table


def write(path: Path, table: Mapping[str, Duration]) -> None:
    lines = [f"{d.cpu:.1f}\t{d.elapsed:.1f}\t{name}\n" for name, d in sorted(table.items())]
    path.write_text("".join(lines))


def path_of(tier: Tier) -> Path:
    return DIRECTORY / f"{tier}.tsv"


def estimate(parts: Iterable[str], stored: Mapping[str, Duration]) -> dict[str, Duration]:
    """The duration of each part.  A new file counts as the mean of the files nearest to it."""
    return {part: stored.get(part) or _mean_of_neighbors(part, stored) for part in parts}


def _mean_of_neighbors(part: str, stored: Mapping[str, Duration]) -> Duration:
    for directory in PurePosixPath(part).parents:
        near = [d for name, d in stored.items() if PurePosixPath(name).is_relative_to(directory)]
        if near:
            cpu = statistics.fmean(duration.cpu for duration in near)
            elapsed = statistics.fmean(duration.elapsed for duration in near)
            return Duration(cpu, elapsed)
    return Duration(cpu=1, elapsed=1)  # Nothing is stored yet, so all parts count alike.


def expected(tier: Tier) -> dict[str, Duration]:
    """The parts of a tier in their order, with the durations that the repository stores."""
    return estimate(parts_of(tier), read(path_of(tier)))


def over_budget(tier: Tier, table: Mapping[str, Duration]) -> str | None:
    """A message with the costliest files if `table` exceeds the tier's budget."""
    total = sum(duration.cpu for duration in table.values())
    if total <= BUDGETS[tier]:
        return None
    costliest = sorted(table, key=lambda part: table[part].cpu, reverse=True)[:COSTLIEST]
    rows = "".join(f"{table[part].cpu:8.1f}  {part}\n" for part in costliest)
    return (
        f"The {tier} tier needs {total:.0f} CPU seconds by its stored durations, but its budget is "
        f"{BUDGETS[tier]}. Its costliest files are:\n{rows}"
        "Make tests cheaper, then run the tier with --record."
    )
