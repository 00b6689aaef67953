"""CPU time and peak memory of a site's first capture, without a cluster. All files are in one directory."""

import argparse
import resource
import time

from dfs.geo.worker import CACHE_BYTES
from dfs.testing.geo.memory_site import finish
from tests.unit.geo.large_site import DiskObjects, LargeSite


def step(what, work):
    began = time.process_time()
    finish(work)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
    print(f"{what}: {time.process_time() - began:.1f} CPU s, peak {peak} MiB", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--extents", type=int, default=1, help="of each file")
    parser.add_argument("--cache-mib", type=int, default=CACHE_BYTES >> 20)
    parser.add_argument("--copy", action="store_true", help="also merge and apply at a second site")
    args, objects = parser.parse_args(), DiskObjects()
    source, target = (LargeSite(name, objects, args.cache_mib << 20) for name in "ab")
    step("preparation", source.fill(args.files, args.extents))
    source.store.nodes.clear()
    step("capture", source.capture())
    if args.copy:
        source.store.nodes.clear()
        step("copy", target.copy(source))
