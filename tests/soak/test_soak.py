"""An hour of mixed work, during which every process must level off; see `README.md`."""

import contextlib
import json
import os
import time
from pathlib import Path
from unittest import mock

import httpx
import pytest

from dfs.admin.mounting.mounts import KEPT_LOGS
from dfs.mounts.serving import servers_of, serving
from tests.soak import pools, readings
from tests.soak.levels import MIB, WINDOWS, Reading, leaks, levels
from tests.soak.workload import HOME, TIMEOUT, SoakWorkload
from tests.support.census import leaked_objects
from tests.support.clusters.localcluster import ROLES, ROOT, LocalCluster
from tests.support.plugins.watchdog import SOAK_LIMIT, family
from tests.support.services import csidriver
from tests.support.services.dashboardserver import DashboardServer
from tests.support.services.s3gateway import GatewayProcess, add_user
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

SECONDS = int(os.environ.get("DFS_SOAK_SECONDS", "3600"))
CORES = float(os.environ.get("DFS_SOAK_CORES", "0.25"))
MAX_PAUSE = 30  # seconds, so that the gateway keeps its session
WARM_UP = SECONDS / 3  # Some tables fill with time, and not with cycles.
CENSUSES = max(4, SECONDS // 300)
STRIDE = 2  # cycles between censuses; odd and even cycles differ


class SoakRun:
    """The long-lived processes, which `stack` ends."""

    def __init__(self, base, stack):
        self.base = base
        self.cluster = cluster = LocalCluster(base)
        stack.callback(cluster.destroy)
        cluster.init()
        path = f"{Path(__file__).parent / 'probe'}:{ROOT}"
        with mock.patch.dict(cluster.env, PYTHONPATH=path, DFS_CENSUS=str(base)):
            cluster.up().dfs("volume", "create", "--history", "none", HOME)
            options = ("--cache", 4, "--snapshots")
            plain = cluster.mount(HOME, base / "plain", "--no-survive", *options)
            surviving = cluster.mount(HOME, base / "surviving", *options)
            gateway = stack.enter_context(GatewayProcess(cluster))
            dashboard = stack.enter_context(DashboardServer(cluster))
            self.driver = driver = stack.enter_context(csidriver.running(base, cluster))
        self.pids = {f"{n}-{role}": cluster.pid(n, role) for n in cluster.nodes for role in ROLES}
        self.pids |= {
            "mount": serving(plain)[0],
            "supervisor": serving(surviving)[0],
            "surviving mount": servers_of(serving(surviving)[0])[0],  # A restart would hide leaks.
            "gateway": gateway.process.pid,
            "dashboard": dashboard.process.pid,
            "csi": driver.process.pid,
            "mount-service": driver.mounts.process.pid,
        }
        s3 = gateway.client(add_user(cluster, "soak", "--admin"))
        self.work = SoakWorkload(cluster, (plain, surviving), s3, dashboard, driver)
        self._began, self._setup_cpu = time.monotonic(), self._cpu()

    def elapsed(self):
        return time.monotonic() - self._began

    def _cpu(self):
        return readings.cpu_seconds([os.getpid(), *self.pids.values()]) + self.work.unmounted_cpu

    def paced_cycle(self):
        self.work.cycle()
        cpu = self._cpu() - self._setup_cpu
        time.sleep(min(MAX_PAUSE, max(0, cpu / CORES - self.elapsed())))
        print(f"cycle {self.work.cycles}: {self.elapsed():.0f} s, {cpu:.0f} s of CPU", flush=True)

    def census(self):
        pids = {name: pid for name, pid in self.pids.items() if name != "supervisor"}
        found = {name: readings.request_census(pid, self.base) for name, pid in pids.items()}
        return self._record("censuses", found)

    def _record(self, name, found):
        line = {"cycle": self.work.cycles, "seconds": self.elapsed(), "found": list(found.items())}
        with (self.base / f"{name}.jsonl").open("a") as file:
            print(json.dumps(line), file=file)
        return found

    def sample(self):
        cluster, found, statuses = self.cluster, {}, {}

        def all_answered():
            statuses.update(cluster.node_status())
            return len(statuses) == len(cluster.nodes)

        wait_until(all_answered, TIMEOUT, "all metadata nodes report their status")
        links = pools.pooled_links({pid for root in self.pids.values() for pid in family(root)})
        for name, pid in self.pids.items():
            jobs = pools.JOB_PROCESSES if name.endswith("-metadata") else 0
            found |= readings.read_process(name, pid, links=links, jobs=jobs)
        for node, status in statuses.items():
            url = f"http://{status['metrics']}/metrics"
            page = httpx.get(url, timeout=TIMEOUT, trust_env=False).raise_for_status().text
            found[f"{node}-metadata", "metric series"] = Reading(pools.metric_series(page))
        tops = [*cluster.dir.glob("node*/*/"), cluster.dir / "log", cluster.dir / "run"]
        for top in (*tops, self.driver.mounts.secrets):
            found |= readings.read_directory(str(top.relative_to(self.base)), top)
        found |= readings.read_directory("state", self.driver.mounts.state, KEPT_LOGS + 1)
        return self._record("samples", found)


def test_every_process_levels_off(tmp_path, request):
    if watchdog := request.config.pluginmanager.get_plugin("watchdog"):
        watchdog.allow(request.node.nodeid, SECONDS + SOAK_LIMIT)
    with contextlib.ExitStack() as stack:
        run, censuses, samples = SoakRun(tmp_path, stack), [], []
        # A census collects reference cycles, which would hide their memory. It ends first.
        for _ in range(CENSUSES):
            for _ in range(STRIDE):
                run.paced_cycle()
                run.sample()  # The warm-up is recorded, but not judged.
            censuses.append(run.census())
        objects = {
            (name, what): counts
            for name in censuses[0]
            for what, counts in leaked_objects([c[name] for c in censuses]).items()
        }
        print("leaked objects:", *objects.items(), sep="\n  ", flush=True)
        while run.elapsed() < WARM_UP:
            run.paced_cycle()
            run.sample()
        while run.elapsed() < SECONDS or len(samples) < WINDOWS:
            run.paced_cycle()
            samples.append(run.sample())
        print_levels(samples)
        run.work.verify()
        logs = [*tmp_path.glob("*.log"), *tmp_path.glob("*/log/*")]
        tracebacks = [log.name for log in logs if b"Traceback" in log.read_bytes()]
        assert (objects, leaks(samples), tracebacks) == ({}, {}, [])


def print_levels(samples):
    print("The floor in each window without caches, and the peak with them; sizes are in MiB.")
    for (subject, kind), floors in sorted(levels(samples).items()):
        peak = max(sample[subject, kind].value for sample in samples)
        unit = MIB if kind in ("memory", "disk") else 1
        print(f"{subject:28} {kind:14}", *(f"{round(n / unit, 1):7g}" for n in (*floors, peak)))
