"""Real mounts stay within the memory budget, also without the service that started them."""

import contextlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from random import Random

import pytest

from dfs.mounts.memory_ledger import MemoryLedger, cache_budget
from dfs.mounts.serving import servers_of
from dfs.mountservice.client import MountRequest
from dfs.mountservice.memory import ledger_path
from tests.support.services.mountservice import Service
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]
MIB = 1 << 20


def memory(pids):
    lines = [line for pid in pids for line in Path(f"/proc/{pid}/status").read_text().splitlines()]
    return sum(int(x.split()[1]) << 10 for x in lines if x.startswith(("RssAnon", "RssShmem")))


def stream(path):
    data = Random(1).randbytes(128 * MIB)
    with path.open("wb") as file:
        file.write(data)
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return path.read_bytes() == data


def test_a_stream_uses_only_what_others_leave_and_gives_it_back(shared_cluster, tmp_path):
    with contextlib.ExitStack() as stack:
        service = stack.enter_context(contextlib.closing(Service(tmp_path, shared_cluster)))
        # Three quarters of 1024 MiB hold 29 idle mounts.
        assert service.start("--memory", 1024).ask("max_volumes") == 29
        shared_cluster.dfs("volume", "create", "budget")
        service.ask("attach", MountRequest("budget", str(tmp_path / "m"), exclusive=True), wait=120)
        service.end(signal.SIGKILL)
        # The test acts as a second mount, which leaves the real one 32 MiB for its caches.
        other = stack.enter_context(contextlib.closing(MemoryLedger(ledger_path(service.secrets))))
        budget = cache_budget(1024 * MIB, mounts=2)
        other.allot(budget - 32 * MIB)
        pids = servers_of(service.holder(tmp_path / "m"))
        peak = before = memory(pids)
        running = stack.enter_context(ThreadPoolExecutor()).submit(stream, tmp_path / "m" / "file")
        while wait([running], 0.05).not_done:
            peak = max(peak, memory(pids))
        assert running.result()
        assert before < peak < before + 80 * MIB  # a standalone mount needs several times as much
        wait_until(lambda: other.allot(budget) == budget, 180, "the idle mount's share")
        wait_until(lambda: memory(pids) < before + 8 * MIB, 120, "the idle mount's memory")
