"""Examines this machine and its cluster, as far as they answer."""

import contextlib
import platform
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TypedDict

from dfs.admin.nodes import reach
from dfs.client.connect import Cluster, ClusterRef
from dfs.client.opening import granted_volumes
from dfs.diagnostics import local_checks
from dfs.diagnostics.connection_checks import check_connections
from dfs.diagnostics.local_checks import LocalCheck, LocalCheckJson
from dfs.diagnostics.local_files import LocalFiles
from dfs.errors import DfsError
from dfs.monitor.health_json import CheckJson
from dfs.monitor.poller import ClusterMonitor
from dfs.monitor.report import ClusterReport, Severity


class ExaminationJson(TypedDict):
    """The output of `dfs doctor --json`."""

    verdict: str
    local: list[LocalCheckJson]
    checks: list[CheckJson] | None


@dataclass(slots=True)
class Examination:
    """What `dfs doctor` has found."""

    local: list[LocalCheck]
    cluster: Cluster | None = None  # None if its members are unknown
    report: ClusterReport | None = None  # None without a cluster, or without operator access

    @property
    def verdict(self) -> Severity:
        """The highest severity of the local checks and of the cluster's."""
        health = Severity.OK if self.report is None else self.report.verdict
        return max([health, *(check.severity or Severity.OK for check in self.local)])

    def as_json(self) -> ExaminationJson:
        """The form that `--json` prints."""
        return {
            "verdict": self.verdict.name,
            "local": [check.as_json() for check in self.local],
            "checks": None if self.report is None else [c.as_json() for c in self.report.checks],
        }


@contextlib.asynccontextmanager
async def examine(files: LocalFiles, config_problems: list[str]) -> AsyncIterator[Examination]:
    """Run all checks. The cluster stays connected during the block. Failures become checks."""
    found = Examination(
        [
            local_checks.check_kernel(platform.release()),
            local_checks.check_fuse(),
            local_checks.check_file_limit(),
            await local_checks.check_mounts(),
            local_checks.check_config(files.config(), config_problems),
        ]
    )
    secret_files = files.key_files()
    async with contextlib.AsyncExitStack() as stack:
        if (file := files.cluster_file) is None:
            remedy = "Give --cluster FILE, set DFS_CLUSTER, or run `dfs cluster init`."
            found.local.append(
                LocalCheck("cluster", "no cluster is chosen", Severity.WARNING, remedy)
            )
        else:
            try:
                credential = ClusterRef.load(file).credential
                secret_files += [credential.path] if credential and credential.path else []
                found.cluster = await stack.enter_async_context(reach(file))
            except DfsError as e:
                summary = f"cannot connect with {file}"
                remedy = (
                    "Check the cluster file and the credential, and that the nodes are running."
                )
                found.local.append(
                    LocalCheck("cluster", summary, Severity.ERROR, remedy, (str(e),))
                )
            else:
                using = f"the credential in {credential.path}" if credential else "no credential"
                found.local.append(LocalCheck("cluster", f"{file}, with {using}"))
        secret_files += files.credentials(found.cluster.get_map() if found.cluster else None)
        found.local.append(local_checks.check_permissions(secret_files))
        if found.cluster is not None:
            await _examine_cluster(found.cluster, found)
        yield found


async def _examine_cluster(cluster: Cluster, found: Examination) -> None:
    found.local += await check_connections(cluster)
    if await granted_volumes(cluster) is None:
        found.report = await ClusterMonitor(cluster).poll()
    else:
        found.local.append(LocalCheck("health", "the cluster's checks need operator access", None))
