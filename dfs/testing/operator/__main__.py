"""Plays `SEED [MUTANT]`: prints the violations, and logs the story to standard error."""

import gc
import json
import logging
import sys

from dfs.base import hashing

PARTITION_BITS = 8  # With all 4,096 partitions, a membership change dominates the CPU time.


def main(seed: str, mutant: str = "") -> None:
    # Other modules derive tables from these constants when they are imported.
    hashing.PARTITIONS, hashing.PARTITION_SHIFT = 1 << PARTITION_BITS, 16 - PARTITION_BITS
    gc.set_threshold(50_000)
    from dfs.testing.operator.stages import play

    logging.basicConfig(level=logging.CRITICAL, format="%(message)s")
    logging.getLogger("dfs.testing.operator").setLevel(logging.INFO)
    sys.stdout.write(json.dumps(play(int(seed), mutant)) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
