"""CPU time, balance and movement of stripe tables: `python tests/bench/stripes.py`."""

import time
from collections import Counter
from dataclasses import astuple
from itertools import chain

from dfs.base.ids import Scheme
from dfs.cluster.erasure.stripes import first_table, next_table
from dfs.cluster.node import ClusterNode
from dfs.testing.maps.layouts import moved_positions, new_disk

CASES = [(3, 4, 4, 2), (5, 4, 4, 2), (8, 1, 4, 2), (3, 66, 4, 2), (20, 10, 4, 2), (20, 10, 10, 4)]


def servers(places):
    return tuple(ClusterNode(100 * h + d, *astuple(new_disk(h, d))) for h, d in places)


def held(table):
    return Counter(chain.from_iterable(table.rows))


def main():
    for hosts, disks, k, m in CASES:
        before = servers((h, d) for h in range(hosts) for d in range(disks))
        began = time.process_time()
        table = first_table(before, Scheme(k, m))
        seconds, counts = time.process_time() - began, held(table).values()
        print(f"{hosts} hosts of {disks} disks, {k}+{m}: {seconds:.2f} s,", end=" ")
        print(f"{min(counts)} to {max(counts)} positions per disk")
        for change, after in (
            ("add a disk", before + servers([(0, disks)])),
            ("add a host", before + servers((hosts, d) for d in range(disks))),
            ("remove a disk", before[1:]),
            ("replace a disk", before[1:] + servers([(0, disks)])),
        ):
            began = time.process_time()
            new = next_table(table, before, after, ())
            seconds = time.process_time() - began
            ratio = moved_positions(table.rows, new.rows) / (held(new) - held(table)).total()
            print(f"  {change}: {seconds:.2f} s, moves {ratio:.3f} times the minimum")


if __name__ == "__main__":
    main()
