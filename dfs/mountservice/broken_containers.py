"""Finds the *broken* containers: those whose mount no longer works, and that need a restart.

The mount may be fenced, refused, or dead and replaced under open files. A mount that only waits for
its cluster breaks no container. Health, the volume condition and failover all rest on this state.
"""

import contextlib
import logging
import re
from pathlib import Path
from typing import NamedTuple

import trio

from dfs.mounts.mount_users import describe_process
from dfs.mountservice.machine import LocalMountBackend
from dfs.mountservice.manager import MountManager

log = logging.getLogger(__name__)

# The cgroup of a pod.  Kubelet's systemd driver writes the UID with underscores.
_POD = re.compile(r"pod([0-9a-f]{8}(?:[-_][0-9a-f]{4}){3}[-_][0-9a-f]{12})")
_CONTAINER = re.compile(r"[0-9a-f]{64}")
# Kubelet keeps a directory NAMESPACE_NAME_UID there for each pod. The service has no API token.
POD_LOGS = Path("/proc/1/root/var/log/pods")
REPLACED = "its mount has died while it was in use"


class ContainerIdentity(NamedTuple):
    """A pod, a Docker container, or any other process with a mount namespace of its own."""

    key: str  # the pod's UID, the container's ID or the process ID
    name: str  # for people
    is_pod: bool = False


def pod_of(cgroups: str) -> str:
    """Return the UID of a process's pod from the text of /proc/PID/cgroup, or ""."""
    found = _POD.findall(cgroups)
    return found[-1].replace("_", "-") if found else ""


def identify(pid: int, cgroups: str) -> ContainerIdentity:
    """Name the container of a process, given the text of its /proc/PID/cgroup."""
    if uid := pod_of(cgroups):
        return ContainerIdentity(uid, f"pod {_pod_name(uid)}", is_pod=True)
    if found := _CONTAINER.findall(cgroups):
        return ContainerIdentity(found[-1], f"container {found[-1][:12]}")
    return ContainerIdentity(str(pid), f"process {describe_process(pid)}")


def _pod_name(uid: str) -> str:
    try:
        for directory in POD_LOGS.glob(f"*_*_{uid}"):
            return "/".join(directory.name.split("_")[:2])
    except OSError as e:
        log.debug("the name of pod %s is unknown: %s", uid, e)
    return uid


async def broken_containers(
    manager: MountManager, machine: LocalMountBackend, target: str
) -> dict[ContainerIdentity, str]:
    """Return the broken containers of a target, with the reasons.  Raises `DfsError`."""
    reasons = dict.fromkeys(await machine.users_of_dead(target), REPLACED)
    if refusal := manager.refusal(target):
        reasons |= dict.fromkeys(await machine.containers_of(target), refusal)
    if machine.fences(target):
        reasons |= dict.fromkeys(await machine.holders(target), "its mount is fenced")
    broken = {}
    for pid, reason in reasons.items():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has ended.
            cgroups = await trio.Path(f"/proc/{pid}/cgroup").read_text(errors="replace")
            # A process in the service's own cgroup is not the pod or container that this names.
            is_ours = cgroups == await trio.Path("/proc/self/cgroup").read_text(errors="replace")
            broken[identify(pid, "" if is_ours else cgroups)] = reason
    return broken
