"""A cold page read stays out of the machinery for rare events.

The trace has the mount and the chunkserver, from the READ to its reply.
"""

import os
from random import Random

from tests.support.costs.operations import LARGE_FILE, PAGE, measure_scene, open_large_file

MAX_FILES = 41  # as measured, with two that only the simulated network uses
SAMPLES = 101  # The median counts, because some reads open a lane or renew a route.


def test_a_cold_page_read_passes_few_source_files():
    traces = []

    async def trace(scene):
        file = await open_large_file(scene, scene.bytes(LARGE_FILE), os.O_RDONLY, mode="rwx")
        for offset in Random(1).sample(range(0, LARGE_FILE, 2 * PAGE), SAMPLES):
            scene.costs.calls.clear()
            with scene.costs.counting():
                await file.read(offset, PAGE)
            traces.append({name.partition(":")[0] for name in scene.costs.calls})

    measure_scene(trace)
    files = sorted(traces, key=len)[SAMPLES // 2]
    assert {"fuse/kernel/loop.py", "chunkserver/page_lanes.py"} <= files
    assert len(files) <= MAX_FILES, "\n".join(sorted(files))
