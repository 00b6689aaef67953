"""The child process of a job pool."""

import io
import signal

import pytest
import trio

from dfs.base.codec import pack
from dfs.daemon.job_process import LENGTH, serve
from dfs.errors import DfsError

wakeup_descriptors = []


async def job(fails):
    async def watch_the_end():
        try:
            await trio.sleep_forever()
        finally:
            wakeup_descriptors.append(signal.set_wakeup_fd(-1))

    trio.lowlevel.spawn_system_task(watch_the_end)
    if fails:
        raise DfsError("the job has failed")


@pytest.mark.parametrize("fails", [False, True])
def test_no_signal_writes_to_a_descriptor_that_the_ending_job_closes(fails):
    wakeup_descriptors.clear()
    request = pack((f"{__name__}:job", (fails,)))
    serve(io.BytesIO(LENGTH.pack(len(request)) + request), io.BytesIO())
    assert wakeup_descriptors == [-1]
