"""Two or three troubles overlap, and an operator does only what `dfs health` advises.

The daemons, the health checks and the commands are the real ones. The invariants are:

- O1: the state of each volume agrees with what a user can read and write.
- O2: health is not OK while a disk is broken or a replica refuses partitions. `fsck` confirms OK.
- O3: the advice leads to OK and completes every change, if necessary by deleting lost files.
- O4: only files that the troubles have destroyed are lost; the advice destroys none.
- O5: health and `fsck --lost` list exactly the files and snapshots that cannot be read.
- O6: each time selects the version of a file that was current, and dates never go backwards.
- O7: no backup is made before it is due, a damaged one is replaced, and the newest is whole.
- O8: health names a wrong clock, a disk that fills up, and a disk that decays.
- O9: within two minutes after the troubles, every key is readable and a waiting program continues.
- O10: that program is not fenced, because no other client has wanted its lock or changed its files.

Each block of 64 seeds stages every ordered pair of troubles. The second and the fourth block add a
third trouble, and in the third and the fourth the first failing disk holds metadata. Every fifth
block stages the slow troubles of `protection.py`, for O6 to O8.
`python -m dfs.testing.operator SEED` prints the story of a run.
"""

import json
import os
import subprocess
import sys

from dfs.testing.operator.mutants import REVERTED_FIXES
from dfs.testing.simulator.configuration import choose_configuration

NAME = "operator"
MUTANTS = {name: about for name, (about, _) in REVERTED_FIXES.items()}


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    """Play a seed in a new interpreter, which can have fewer partitions."""
    choose_configuration(seed)  # The choice of the other process reaches no listener of this one.
    command = [sys.executable, "-m", "dfs.testing.operator", str(seed), mutant or ""]
    done = subprocess.run(  # noqa: S603 - this interpreter
        command,
        env=os.environ | {"PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    return [f"crash: {done.stderr[-3000:]}"] if done.returncode else list(json.loads(done.stdout))
