"""A synced write stays out of the machinery for rare events.

The trace has the mount and the nodes, from the WRITE to the reply to its FSYNC. The simulator
replaces the sockets and the disks.
"""

import os

from tests.support.costs.operations import PAGE, WARM_UP, measure_scene

MAX_FILES = 57  # as measured
SAMPLES = 21  # The median counts, because background work falls into some of the writes.


def trace_synced_append():
    """Return the source files that a typical append of 4 KiB and its fsync pass."""
    traces = []

    async def trace(scene):
        kernel = await scene.mount()
        file = await kernel.create("log", os.O_WRONLY | os.O_APPEND)
        for number in range(WARM_UP + SAMPLES):
            scene.costs.calls.clear()
            with scene.costs.counting():
                await file.write(number * PAGE, scene.bytes(PAGE))
                await file.sync()
            traces.append({name.partition(":")[0] for name in scene.costs.calls})

    measure_scene(trace)
    return sorted(traces[WARM_UP:], key=len)[SAMPLES // 2]


def test_a_synced_write_passes_few_source_files():
    files = trace_synced_append()
    assert {"fuse/kernel/loop.py", "metadata/intents/ring.py"} <= files
    assert len(files) <= MAX_FILES, "\n".join(sorted(files))
