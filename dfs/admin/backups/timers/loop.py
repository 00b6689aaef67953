"""The program of a `BackgroundTimer`, whose arguments are its variables file and a cluster file.

It starts `dfs backup run` when a policy is due, and ends with the removal of its variables file.
Each run is a new process, which has the current variables and gives its memory back.
"""

import logging
import os
import signal
import sys
from collections.abc import Iterable
from math import inf
from pathlib import Path

import trio

from dfs.admin.backups.policies import SECOND, PolicyStatus, PolicyWatcher
from dfs.admin.backups.timers.variables import FOR_BUCKETS, read_variables
from dfs.auth.credentials import VARIABLE as CREDENTIAL
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.connect import ClusterRef, connect
from dfs.errors import DfsError
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

POLL = 5.0  # seconds between looks at the policies
RETRY = 300.0  # seconds until the same policies are tried again, as with the systemd timer
HEAD_START = 30  # seconds in which the commands that follow `dfs backup add` have the policy alone
TIMEOUT = 30.0  # seconds for a request


def due_policies(statuses: Iterable[PolicyStatus], now: int) -> set[tuple[str, int, int]]:
    """Identify the work that is due. A policy's item changes with its definition or a success."""
    return {
        (policy.name, policy.created, status.record.finished)
        for status in statuses
        if (policy := status.policy)
        and abs(now - policy.created) >= min(policy.every, HEAD_START) * SECOND
        and (policy.is_due(status.record, now) or policy.is_check_due(status.record, now))
    }


async def _follow(variables: Path, cluster_file: Path) -> None:
    tried: set[tuple[str, int, int]] = set()
    retry_at = inf
    async with connect(ClusterRef.load(cluster_file), name="dfs backup timer") as cluster:
        policies = PolicyWatcher(cluster, timeout=TIMEOUT)
        while pathcheck.exists(variables):
            due = due_policies(await policies.read(), await cluster_now(cluster))
            if due - tried or (due and trio.current_time() >= retry_at):
                command = [sys.executable, "-P", "-m", "dfs.cli.main", "backup", "run"]
                await trio.run_process(
                    [*command, "--cluster", cluster_file],
                    env={**os.environ, **read_variables(variables)},
                    check=False,  # The run records its failures in the cluster.
                )
                tried, retry_at = due, trio.current_time() + RETRY
            await trio.sleep(POLL)


async def _keep_following(variables: Path, cluster_file: Path, scope: trio.CancelScope) -> None:
    problem = ""
    while pathcheck.exists(variables):
        try:
            await _follow(variables, cluster_file)
        except* (DfsError, OSError) as errors:
            if problem != (problem := str(errors.exceptions[0])):
                log.warning("cannot look for due backups: %s", problem)
            await trio.sleep(POLL)
    scope.cancel()


async def _main(variables: Path, cluster_file: Path) -> None:
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_keep_following, variables, cluster_file, nursery.cancel_scope)
            await anext(signals)
            nursery.cancel_scope.cancel()  # This also ends a run.


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(message)s")
    variables_file, cluster = map(Path, sys.argv[1:])
    os.chdir("/")  # The directory of the command may be a mount point.
    for inherited in [*filter(FOR_BUCKETS.fullmatch, os.environ)]:  # Only the file counts.
        del os.environ[inherited]
    os.environ.update({k: v for k, v in read_variables(variables_file).items() if k == CREDENTIAL})
    trio.run(_main, variables_file, cluster)
