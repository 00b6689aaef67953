"""The programs of `programs.txt`, and where they are on this machine."""

import functools
import glob
import shutil
from dataclasses import dataclass
from pathlib import Path

from tests.tiers.membership import ROOT, Tier

TABLE = Path(__file__).with_name("programs.txt")
CONDA_LINKS = ROOT / ".venv/programs"  # tests/run.sh links the programs of conda-forge here


@dataclass(frozen=True)
class Program:
    tier: Tier
    location: str  # a command, or the pattern of an absolute path
    source: str
    packages: str

    def find(self) -> str | None:
        """The program's path, if it is installed."""
        if self.location.startswith("/"):
            return min(glob.glob(self.location), default=None)
        return shutil.which(self.location, path=CONDA_LINKS) or shutil.which(self.location)

    @property
    def remedy(self) -> str:
        if self.source != "conda":
            return f"as root, run `apt-get install {self.packages}`"
        option = "" if self.tier is Tier.DEFAULT else f" --{self.tier}"
        return f"install micromamba, and run `tests/run.sh{option}`"


@functools.cache
def programs() -> dict[str, Program]:
    """All programs by the names that the tests use."""
    table = {}
    for line in TABLE.read_text().splitlines():
        if line and not line.startswith("#"):
            tier, location, source, packages = line.split(maxsplit=3)
            table[Path(location).name] = Program(Tier[tier.upper()], location, source, packages)
    return table
