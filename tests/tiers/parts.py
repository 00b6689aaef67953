"""The parts of a tier, which are the units that the runner schedules and records.

A part is a test file, a cluster of the Kubernetes lab, or one of the two names below.
"""

import re

from tests.tiers.membership import ROOT, Tier, files_of

PYFUSE3 = "pyfuse3"  # the mount tests that run a second time, on that transport
LINTERS = "linters"

# These files drop the caches of the whole machine, so nothing runs beside them.
ALONE = ("tests/integration/cluster/test_benchmarks.py",)

LAB = "tests/kubernetes/"
# Each class, and each test outside a class, has its own cluster.
LAB_CLUSTER = re.compile(r"^(?:class|def) ([Tt]est\w+)", re.MULTILINE)


def parts_of(tier: Tier) -> list[str]:
    """Everything that a tier runs."""
    linters = [LINTERS] if tier >= Tier.GATE else []
    lab = lab_clusters() if tier is Tier.ALL else []
    files = sorted(files_of(tier), key=lambda file: file in ALONE)
    return [*linters, PYFUSE3, *files, *lab]


def lab_clusters() -> list[str]:
    return [
        f"{LAB}{path.name}::{name}"
        for path in sorted((ROOT / LAB).glob("*.py"))
        for name in LAB_CLUSTER.findall(path.read_text())
    ]


def is_file(part: str) -> bool:
    return part.endswith(".py")


def select(parts: list[str], paths: list[str]) -> list[str]:
    """The parts in `paths`, or all if there are none.  Raises `ValueError` for a path without any."""
    chosen = set()
    for path in paths:
        found = [part for part in parts if _is_in(part, path)]
        if not found:
            raise ValueError(f"{path} is no test file of this tier, and no directory with one")
        chosen.update(found)
    return [part for part in parts if part in chosen or not paths]


def _is_in(part: str, path: str) -> bool:
    file = ROOT / part.partition("::")[0]
    return part == path or file.is_relative_to((ROOT / path).resolve())


def shard(parts: list[str], which: str) -> list[str]:
    """The parts of the shard `K/N`.  Raises `ValueError` if there is no such shard.

    The shards take turns, and ignore durations.  Each run updates those, so a later shard would
    otherwise divide the parts differently, and some would never run.
    """
    fields = re.fullmatch(r"(\d+)/(\d+)", which)
    number, count = map(int, fields.groups()) if fields else (0, 0)
    if not 1 <= number <= count <= len(parts):
        raise ValueError(f"there is no shard {which}: give K/N, with 1 <= K <= N <= {len(parts)}")
    return parts[number - 1 :: count]
