"""Gives the pod of the mount service a CPU weight without a CPU request.

In an upgrade, the new pod starts beside the old one, so a request would preempt applications. But a
pod without a request has the lowest weight, and its mounts would starve on a busy node.
"""

import logging
from pathlib import Path

from dfs.system.cgroup import locate_on_host

log = logging.getLogger(__name__)

POD_UID = "DFS_POD_UID"
ONE_CPU = {"cpu.shares": 1024, "cpu.weight": 39}  # what kubelet sets under cgroup v1 and v2


class PodCpuWeight:
    """The weight of the one cgroup that contains this process and is named after its pod."""

    def __init__(self, uid: str, proc: Path = Path("/proc")) -> None:
        """An empty `uid` means that there is no pod."""
        self._uid = uid
        self._proc = proc
        self._setting: Path | None = None

    def keep_raised(self) -> None:
        """Never lower the weight. Call this often, because a reload of systemd restores it."""
        if not self._uid:
            return
        try:
            self._setting = setting = self._setting or self._find()
            if int(setting.read_text()) < ONE_CPU[setting.name]:
                setting.write_text(str(ONE_CPU[setting.name]))
        except OSError as e:
            self._uid = ""  # The search is too costly to repeat.
            log.warning(
                "mounts may starve on a busy node, because this pod cannot raise its CPU weight"
                f" ({e}): give the pod a CPU request"
            )

    def _find(self) -> Path:
        names = f"pod{self._uid}", f"-pod{self._uid.replace('-', '_')}.slice"
        for directory in locate_on_host("cpu", self._proc):
            for setting in map(directory.joinpath, ONE_CPU):
                if directory.name.endswith(names) and setting.exists():
                    return setting
        raise FileNotFoundError(f"no CPU cgroup of this process belongs to pod {self._uid}")
