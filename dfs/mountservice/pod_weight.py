"""Gives the pods of the mount service and of the daemons a CPU weight without a CPU request.

In an upgrade, the new pod starts beside the old one, so a request would preempt applications. But a
pod without a request has the lowest weight, and its mounts would starve on a busy node.

The daemons request only a part of a CPU, because a larger request might not fit on the node that
has their data. They have no privileges, so the mount service of their node raises their weight too.
"""

import logging
import re
from pathlib import Path

from dfs.system.cgroup import locate_on_host
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

POD_UID = "DFS_POD_UID"
ONE_CPU = {"cpu.shares": 1024, "cpu.weight": 39}  # what kubelet sets under cgroup v1 and v2
# Kubelet has a directory NAMESPACE_NAME_UID here for each pod. Unlike a command line, that name
# cannot be imitated from another namespace.
POD_LOGS = "1/root/var/log/pods"
_DAEMON = re.compile(r"(?P<namespace>[^_]+)_(metadata|chunkserver)-\d+_(?P<uid>[^_]+)")


def _raise_weight(setting: Path) -> None:
    if int(setting.read_text()) < ONE_CPU[setting.name]:
        setting.write_text(str(ONE_CPU[setting.name]))


def _raise_weight_if_present(setting: Path) -> None:
    try:
        _raise_weight(setting)
    except OSError:
        if pathcheck.exists(setting):  # Otherwise the pod has ended, or has another QoS class.
            raise


class PodCpuWeight:
    """The weights of this process's pod, and of the daemons' pods in its namespace."""

    def __init__(self, uid: str, proc: Path = Path("/proc")) -> None:
        """An empty `uid` means that there is no pod."""
        self._uid = uid
        self._proc = proc
        self._setting: Path | None = None
        self._raises_daemons = True

    def keep_raised(self) -> None:
        """Never lower the weight. Call this often, because a reload of systemd restores it."""
        if not self._uid:
            return
        try:
            self._setting = setting = self._setting or self._find()
            _raise_weight(setting)
        except OSError as e:
            self._uid = ""  # The search is too costly to repeat.
            log.warning(
                "mounts may starve on a busy node, because this pod cannot raise its CPU weight"
                f" ({e}): give the pod a CPU request"
            )

    def keep_daemons_raised(self) -> None:
        """Do the same for the daemons that have this pod's QoS class, after `keep_raised`."""
        if not (self._uid and self._setting and self._raises_daemons):
            return
        own = self._setting.parent
        dash = "_" if own.suffix == ".slice" else "-"
        try:
            for uid in self._daemons():
                name = own.name.replace(self._uid.replace("-", dash), uid.replace("-", dash))
                _raise_weight_if_present(own.with_name(name) / self._setting.name)
        except OSError as e:
            self._raises_daemons = False
            log.warning(
                "this node's daemons may be slow beside busy pods, because their CPU weight cannot"
                f" be raised ({e}): give them a request of one CPU"
            )

    def _daemons(self) -> list[str]:
        """The UIDs of the daemons' pods, including some that have ended."""
        pods = [path.name for path in (self._proc / POD_LOGS).iterdir()]
        own = {pod.partition("_")[0] for pod in pods if pod.endswith(f"_{self._uid}")}
        daemons = filter(None, map(_DAEMON.fullmatch, pods))
        return [daemon["uid"] for daemon in daemons if daemon["namespace"] in own]

    def _find(self) -> Path:
        names = f"pod{self._uid}", f"-pod{self._uid.replace('-', '_')}.slice"
        for directory in locate_on_host("cpu", self._proc):
            for setting in map(directory.joinpath, ONE_CPU):
                if directory.name.endswith(names) and pathcheck.exists(setting):
                    return setting
        raise FileNotFoundError(f"no CPU cgroup of this process belongs to pod {self._uid}")
