"""The chart's pre-delete hook, which fails while pods use dfs volumes.

Helm deletes the daemons and the mounts at once, which would lose the unsynced writes of such pods.
"""

import sys
import time
from collections.abc import Callable

from dfs.errors import DfsError, InUse
from dfs.kubernetes.api import ApiServerClient, KubernetesApi
from dfs.kubernetes.workloads import pod_names, workload_pods

POLL = 2.0  # seconds


def require_unused(
    api: KubernetesApi, namespace: str, sleep: Callable[[float], None] = time.sleep
) -> None:
    """Wait for the terminating pods that use dfs volumes. Raises `InUse` if others do."""
    while users := [pod for pod in workload_pods(api, namespace) if pod.volumes]:
        if running := [pod for pod in users if not pod.terminating]:
            raise InUse(
                f"dfs volumes are in use by {pod_names(running)}: stop these pods, and run"
                " `helm uninstall` again"
            )
        sleep(POLL)


if __name__ == "__main__":
    try:
        require_unused(ApiServerClient.in_pod(), sys.argv[1])
    except DfsError as e:
        sys.exit(str(e))
