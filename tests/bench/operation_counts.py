"""Python calls, task switches and messages for each common operation, in the simulator.

    .venv/bin/python tests/bench/operation_counts.py [OPERATION...] [--top N] [--seed N]

It needs neither root nor a quiet machine.  `--top` lists the functions, tasks and RPC methods with
the highest counts.  `tests/support/costs` has the operations and the method, and
`tests/sim/test_operation_budget.py` keeps the counts from growing.
"""

import argparse
import sys
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[2])]

from tests.support.costs.operations import COUNT, OPERATIONS, measure


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="OPERATION", help=", ".join(OPERATIONS))
    parser.add_argument("--top", type=int, default=0)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - OPERATIONS.keys():
        parser.error(f"{min(unknown)} is not one of {', '.join(OPERATIONS)}")
    for name in arguments.names or OPERATIONS:
        costs = measure(name, arguments.seed)
        kinds = {"calls": costs.calls, "switches": costs.switches, "messages": costs.messages}
        totals = [f"{counts.total() / COUNT:8.2f} {kind}" for kind, counts in kinds.items()]
        print(f"{name:14}", *totals, flush=True)
        for kind, counts in kinds.items():
            for what, count in counts.most_common(arguments.top):
                print(f"{count / COUNT:12.2f} {kind:8} {what}")


if __name__ == "__main__":
    main()
