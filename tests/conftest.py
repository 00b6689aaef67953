"""Runs every `async def test_*` under trio: on a virtual, seeded clock, or on the real one.

By default a coroutine test runs with `MockClock(autojump_threshold=0)` and a seeded scheduler, so
that a virtual hour takes milliseconds and a seed gives one trace.  A test marked `realtime` (it
touches the kernel: sockets, processes, mounts) runs with the real clock.
"""

import contextlib
import gc
import inspect
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import trio
import trio.testing

from dfs.system.interrupt import is_interrupt
from dfs.testing.simulator.configuration import SimConfiguration, configured
from tests.support.clusters.localcluster import LocalCluster
from tests.support.plugins import fasttrio, preloaded, sweeps, verdicts
from tests.support.plugins.cputime import CpuTimes
from tests.support.plugins.needs import Needs
from tests.support.plugins.randomness import Randomness
from tests.support.plugins.skips import StrictSkips, is_ci
from tests.support.plugins.tiers import TierSelection
from tests.support.plugins.watchdog import LIMIT, SOAK_LIMIT, Watchdog
from tests.tiers.programs import CONDA_LINKS

# Thousands of processes are started.  If Python may not keep its bytecode, each would
# compile all of its modules once more, which is a third of what a start costs.
if os.environ.pop("PYTHONDONTWRITEBYTECODE", ""):
    sys.pycache_prefix = str(Path(__file__).parents[1] / ".pytest_cache/compiled")
    os.environ["PYTHONPYCACHEPREFIX"] = sys.pycache_prefix
    sys.dont_write_bytecode = False

# gRPC would start its threads anew in every child, and they abort it when its descriptors are closed
# before it has become another program.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

# A test that selects no cluster must not reach the developer's current context.
os.environ["DFS_CONTEXT_DIR"] = os.devnull

# A timer would race with the runs of a test, and outlast it.
os.environ["DFS_BACKUP_TIMER"] = "0"
# Mounts outside a `LocalCluster` must not leave changes in the machine's directory.
SAVED_CHANGES = f"{tempfile.gettempdir()}/dfs-saved-changes-{os.getpid()}"
os.environ["DFS_SAVED_CHANGES"] = SAVED_CHANGES

# The programs from conda-forge take precedence over the machine's older ones.
os.environ["PATH"] = f"{CONDA_LINKS}:{os.environ['PATH']}"


def pytest_unconfigure():
    shutil.rmtree(SAVED_CHANGES, ignore_errors=True)  # That also ends the processes which wait.


def pytest_addoption(parser):
    parser.addoption("--quick", action="store_true", help="run only the default tier")
    parser.addoption("--gate", action="store_true", help="run only the gate")
    parser.addoption("--slow", action="store_true", help="also run the slow tests")
    parser.addoption("--files", metavar="LIST", help="collect only the files that LIST names")
    parser.addoption("--cpu-times", metavar="FILE", help="append each test's CPU time to FILE")
    sweeps.add_options(parser)
    verdicts.add_options(parser)


def pytest_configure(config):
    gc.set_threshold(20_000, 10, 10)  # simulations create many objects, but few reference cycles
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    fasttrio.install(patch)
    if not config.getoption("--slow"):
        os.environ.setdefault(preloaded.SWITCH, "1")
    config.addinivalue_line("markers", "realtime: a coroutine test that needs the real clock")
    selection = TierSelection(config)
    config.pluginmanager.register(selection, "tier-selection")
    config.pluginmanager.register(sweeps.plugin_for(config), "seeds")
    config.pluginmanager.register(Needs(), "needs")
    if is_ci():
        config.pluginmanager.register(StrictSkips(selection.tier), "strict-skips")
    config.pluginmanager.register(Randomness(config), "repeatable-randomness")
    if config.getoption("--verdicts"):
        config.pluginmanager.register(verdicts.Verdicts(config, selection.tier), "verdicts")
    if report := config.getoption("--cpu-times"):
        config.pluginmanager.register(CpuTimes(report), "cputime-recorder")
    if not config.getoption("usepdb"):
        limit = SOAK_LIMIT if config.getoption("--slow") else LIMIT
        config.pluginmanager.register(Watchdog(limit), "watchdog")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item, call):
    """Ctrl-C also ends the run if a nursery has wrapped it, or a failing cleanup has replaced it."""
    error = call.excinfo.value if call.excinfo else None
    seen = set()  # trio sets contexts itself, so they can form a cycle.
    while error is not None and id(error) not in seen:
        if is_interrupt(error):
            item.session.shouldstop = "interrupted"
        seen.add(id(error))
        error = error.__context__


def pytest_runtest_teardown():
    """A command that has run in this process leaves Ctrl-C ignored, also for later children."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish():
    """Keep the modules and the collected tests out of all later garbage collections."""
    gc.collect()
    gc.freeze()


def run_seeded(fn, *args, seed=0):
    """Run `await fn(*args)` on a virtual clock with a scheduler seeded by `seed`."""
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio._core._run._r = random.Random(seed)
    return trio.run(fn, *args, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    fn = pyfuncitem.obj
    if not inspect.iscoroutinefunction(fn):
        return None
    names = pyfuncitem._fixtureinfo.argnames
    args = {n: pyfuncitem.funcargs[n] for n in names}

    async def main():
        await fn(**args)

    if pyfuncitem.get_closest_marker("realtime") or pyfuncitem.get_closest_marker("mount"):
        trio.run(main)
    else:
        run_seeded(main)
    return True


@pytest.fixture(scope="session", autouse=True)
def _release_mount_points(tmp_path_factory):
    """Killed mounts leave protected directories, which pytest could never remove."""
    yield
    empty = ["find", tmp_path_factory.getbasetemp(), "-xdev", "-type", "d", "-empty"]
    release = ["-exec", "chattr", "-f", "-i", "{}", "+"]
    subprocess.run([*empty, *release], capture_output=True, check=False)


@pytest.fixture
def simulate():
    """Call it with fields of `SimConfiguration` to depart from the shipped configuration."""
    with contextlib.ExitStack() as stack:
        yield lambda **fields: stack.enter_context(configured(SimConfiguration(**fields)))


@pytest.fixture
def cluster(tmp_path):
    """A fresh running three-node cluster of real processes."""
    c = LocalCluster(tmp_path)
    try:
        yield c.init().up()
    finally:
        c.destroy()


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    """One running three-node cluster for all tests of a module that do no harm to it."""
    c = LocalCluster(tmp_path_factory.mktemp("shared"))
    try:
        yield c.init().up()
    finally:
        c.destroy()
