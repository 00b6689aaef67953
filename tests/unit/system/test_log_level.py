"""The log level of a running process changes from outside, in its children too, and reverts."""

import subprocess
import sys
from math import inf

import pytest

from dfs.base.clock import SystemClock
from dfs.system.log_level import change_log_level

# Each line of input makes a worker process and then the program itself log at three levels.
PROGRAM = """
import logging, sys, trio
from dfs.daemon.job_pool import WorkerProcesses
from dfs.system.log_level import allow_log_level_changes
from dfs.system.logs import start_logging

async def main():
    async with WorkerProcesses(1) as processes:
        print("ready", file=sys.stderr)
        for _ in sys.stdin:
            for level in ("debug", "warning", "error"):
                await processes.run(f"logging:{level}", f"child-{level}")
                getattr(logging, level)(f"parent-{level}")
            print("done", file=sys.stderr)

start_logging("warning")
allow_log_level_changes()
trio.run(main)
"""


def logged(program):
    program.stdin.write("\n")
    program.stdin.flush()
    lines = iter(lambda: program.stderr.readline() or pytest.fail("it has exited"), "done\n")
    return [line.split()[-1] for line in lines]


def both(*levels):
    return [f"{who}-{level}" for level in levels for who in ("child", "parent")]


def test_a_level_reaches_new_and_running_children_and_ends_by_itself():
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", PROGRAM], **pipes) as program:
        assert program.stderr.readline() == "ready\n"
        assert change_log_level(program.pid, "debug", inf)  # before the child exists
        assert logged(program) == both("debug", "warning", "error")
        change_log_level(program.pid, "error", inf)
        assert logged(program) == both("error")
        change_log_level(program.pid, "default", inf)
        assert logged(program) == both("warning", "error")
        for level in ("debug", "error"):
            change_log_level(program.pid, level, SystemClock().time_ns() / 1e9)
            assert logged(program) == both("warning", "error")


def test_a_process_without_a_setting_is_left_alone():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        assert not change_log_level(other.pid, "debug", inf)
    assert other.returncode == 0
    assert not change_log_level(other.pid, "debug", inf)


def test_a_job_with_a_level_of_its_own_follows_a_change_and_returns_to_that_level():
    script = """
import contextlib, logging, os, trio
from dfs.errors import DfsError
from dfs.metadata import expiry_job, geo_job, health_job, recode_job
from dfs.system.log_level import allow_log_level_changes, change_log_level
from dfs.system.logs import start_logging

start_logging("warning")
allow_log_level_changes()
for job in (expiry_job.expire, recode_job.recode, geo_job.replicate, health_job.watch):
    with contextlib.suppress(DfsError):
        trio.run(job, b"not a cluster map", 1)
for when, until in (("during", float("inf")), ("after", 1.0)):
    change_log_level(os.getpid(), "debug", until)
    for name in ("dfs.geo", "dfs.rpc"):
        for level in ("debug", "info"):
            getattr(logging.getLogger(name), level)(f"{when}:{name}:{level}")
"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert [line.split()[-1] for line in done.stderr.splitlines()] == [
        "during:dfs.geo:debug",
        "during:dfs.geo:info",
        "during:dfs.rpc:debug",
        "during:dfs.rpc:info",
        "after:dfs.geo:info",
    ]
