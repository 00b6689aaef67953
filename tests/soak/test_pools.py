"""The soak test ignores what a pool holds, but nothing beyond the pool's limit."""

import contextlib
import os
import socket
import subprocess
import sys

from dfs.daemon.job_pool import LARGE
from tests.soak import pools
from tests.soak.levels import MIB, WINDOWS, floors
from tests.soak.readings import read_process


def descriptors():
    pid = os.getpid()
    return pools.unpooled_descriptors(pid, pools.pooled_links([pid]), children=[])


def test_connections_count_beyond_their_limit_or_without_a_peer():
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        def connect():
            stack.enter_context(socket.create_connection(listener.getsockname()))
            return stack.enter_context(listener.accept()[0])

        before = descriptors()
        accepted = connect()
        assert descriptors() == before
        accepted.close()
        assert descriptors() == before + 1
        for _ in range(pools.LINKS):  # This process has both ends of each.
            connect()
        assert descriptors() == before + 1 + pools.LINKS


def test_a_data_file_counts_if_it_is_opened_too_often_or_deleted(tmp_path):
    segment = tmp_path / "1.seg"
    before = descriptors()
    with segment.open("wb"), segment.open("rb"):
        assert descriptors() == before
        with segment.open("rb"):
            assert descriptors() == before + 1
        segment.unlink()
        assert descriptors() == before + 2


def test_only_the_series_of_declared_methods_are_merged():
    page = '# TYPE calls counter\ncalls{method="chunk.get"} 1\n'
    assert pools.metric_series(page + 'calls{method="chunk.put"} 2\n') == 1
    assert pools.metric_series(page + 'calls{method="unknown"} 2\n') == 2
    assert pools.metric_series(page + 'calls{method="chunk.get",volume="v"} 2\n') == 2


def test_the_memory_of_a_job_process_counts_above_the_limit_of_its_pool():
    def counted(mib, jobs):
        program = f"kept = b'x' * ({mib} << 20); print(flush=True); input()"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, "-c", program], **pipes) as child:
            child.stdout.readline()
            reading = read_process("node", os.getpid(), jobs=jobs)[f"node/{child.pid}", "memory"]
            child.communicate(b"\n")
        return floors([reading] * WINDOWS)[0] // MIB

    assert counted(mib=20, jobs=0) >= 20
    assert counted(mib=20, jobs=1) == 0
    assert counted(mib=LARGE // MIB + 20, jobs=1) >= 20
