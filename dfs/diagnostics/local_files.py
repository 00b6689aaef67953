"""Finds the configuration, the secrets and the logs of dfs on this machine."""

import contextlib
import os
from pathlib import Path

from dfs.admin import machine
from dfs.admin.local import ClusterDir
from dfs.admin.mounting.mounts import runtime_dir_of
from dfs.auth import authority, credentials
from dfs.client.volumes import keysource
from dfs.cluster.map import ClusterMap
from dfs.daemon.datadir import DIRECTORIES, PROGRAMS
from dfs.errors import ConfigError
from dfs.system import configfile

LOG_NAMES = ("mount-*.log", *(f"*-{program}.log" for program in PROGRAMS.values()))


class LocalFiles:
    """The files that belong to a cluster file, and those that the environment names."""

    def __init__(self, cluster_file: Path | None) -> None:
        self.cluster_file = cluster_file

    def config(self) -> Path | None:
        """The configuration file that daemons and mounts would read."""
        try:
            return configfile.locate(self.cluster_file)
        except OSError:  # the check of the cluster file reports its inaccessible directory
            return None

    def key_files(self) -> list[Path]:
        """The key files of encrypted volumes."""
        return [Path(name) for name in self._key_sources(keysource.FILE, "key-file")]

    def key_commands(self) -> list[str]:
        """The commands that print the keys of encrypted volumes."""
        return self._key_sources(keysource.COMMAND, "key-command")

    def _key_sources(self, variable: str, option: str) -> list[str]:
        values = [os.environ.get(variable)]
        with contextlib.suppress(ConfigError, OSError):  # other checks report these
            if file := configfile.find(self.cluster_file):
                tables = [file.table(configfile.MOUNT), *file.table(configfile.VOLUME).values()]
                values += [table.get(option) for table in tables if isinstance(table, dict)]
        return [value for value in values if value and isinstance(value, str) and "\0" not in value]

    def credentials(self, members: ClusterMap | None) -> list[Path]:
        """The private keys beside the cluster file, and those of the local nodes."""
        if self.cluster_file is None:
            return []
        directory = self.cluster_file.parent
        data = machine.DATA if directory == machine.ETC else directory
        nodes = () if members is None else members.nodes
        places = [directory, *(data / n.name / sub for n in nodes for sub in DIRECTORIES.values())]
        paths = [place / name for place in places for name in (credentials.FILE, authority.FILE)]
        return [path for path in paths if os.access(path, os.F_OK)]

    def logs(self) -> list[Path]:
        """The logs of the daemons and mounts that commands have started."""
        if self.cluster_file is None:
            return []
        places = {ClusterDir.of_file(self.cluster_file).log, runtime_dir_of(self.cluster_file).log}
        readable = [place for place in places if os.access(place, os.R_OK)]
        return sorted(
            {path for place in readable for name in LOG_NAMES for path in place.glob(name)}
        )
