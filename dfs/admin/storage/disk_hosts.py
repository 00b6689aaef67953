"""The two ways in which a machine runs the chunkservers of its disks: systemd, or a directory."""

import os
import shutil
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path

import trio

from dfs.admin import machine, processes
from dfs.admin.access.node_credentials import NodeCredentials, store
from dfs.admin.local import ClusterDir, format_node, stop
from dfs.admin.membership.join import serve_here
from dfs.admin.storage.disk_paths import (
    check_distinct,
    check_mounted,
    link_disk,
    linked_paths,
    unlink_disk,
)
from dfs.cluster.disks import position_of
from dfs.cluster.map import CHUNK, ClusterMap, ClusterNode
from dfs.daemon.arguments import METRICS_OFFSET
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError

HIDDEN = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108 - by the units' sandbox


class DiskHost(ABC):
    """This machine. `base` contains a directory for each of its members."""

    def __init__(self, directory: ClusterDir, base: Path) -> None:
        """`directory` has the cluster file and the map."""
        self.directory = directory
        self.base = base

    def has(self, name: str) -> bool:
        """Whether the member was set up here."""
        return os.path.lexists(self.base / name)

    def paths(self) -> dict[str, Path]:
        """The chunk directory of each member."""
        return linked_paths(self.base)

    async def check(self, paths: Sequence[Path], *, mounted: bool) -> None:
        """Raise `ConfigError` unless disks can be at these paths; `mounted`: as mount points."""
        in_use = self.paths()
        check_distinct([*paths, *set(in_use.values()).difference(paths)])
        if mounted:
            check_mounted(paths, in_use)

    async def attach(self, name: str, path: Path) -> None:
        """Let the member keep its chunks at `path`."""
        link_disk(self.base / name, path)

    async def detach(self, name: str) -> None:
        """Stop the chunkserver of a removed disk permanently, and forget the disk."""
        await self.stop(name)
        unlink_disk(self.base / name)

    @abstractmethod
    async def start(
        self, newest: ClusterMap, member: ClusterNode, credentials: NodeCredentials | None
    ) -> None:
        """Format an attached disk if it is empty, and return when its chunkserver answers."""

    @abstractmethod
    async def stop(self, name: str) -> None:
        """Stop the member's chunkserver if it runs."""


class DirectoryHost(DiskHost):
    """A cluster directory, whose daemons `dfs cluster up` starts."""

    def __init__(self, directory: ClusterDir) -> None:
        """The members are in the directory itself."""
        super().__init__(directory, directory.path)

    async def start(
        self, newest: ClusterMap, member: ClusterNode, credentials: NodeCredentials | None
    ) -> None:
        """See `DiskHost`."""
        format_node(self.base / member.name, newest, member)
        replace_file(self.base / member.name / "map", newest.encode())
        if credentials is not None:
            store(self.base / member.name, credentials)
        await processes.start(self.base, (member.name,), processes.LOCK_TIMEOUT)

    async def stop(self, name: str) -> None:
        """See `DiskHost`."""
        await trio.to_thread.run_sync(stop, [self.directory.process_named(name, CHUNK)])


class SystemdHost(DiskHost):
    """A machine on which each disk is an instance of dfs-chunkserver@.service, with a drop-in."""

    def __init__(self) -> None:
        """Raise `ConfigError` unless this user can manage the units."""
        machine.check()
        super().__init__(ClusterDir(machine.ETC), machine.DATA)

    async def check(self, paths: Sequence[Path], *, mounted: bool) -> None:
        """See `DiskHost`."""
        for path in paths:
            if hidden := next(filter(path.is_relative_to, HIDDEN), None):
                raise ConfigError(
                    f"the systemd units deny access to {hidden}, so {path} cannot be a disk: "
                    "mount it below /srv or /mnt"
                )
            if not str(path).isprintable() or set(str(path)) & set('"\\'):
                raise ConfigError(
                    f"{str(path)!r} cannot be named in a systemd unit: choose a path without "
                    "quotes, backslashes and control characters"
                )
        await super().check(paths, mounted=mounted)
        await machine.prepare()
        for path in paths:
            probe = ["runuser", "-u", machine.USER, "--", "test", "-x", str(path.parent)]
            if (await trio.run_process(probe, check=False, cwd="/")).returncode:
                raise ConfigError(
                    f"the daemons run as user {machine.USER}, which cannot enter {path.parent}: "
                    "create that directory, or change its permissions"
                )

    async def attach(self, name: str, path: Path) -> None:
        """See `DiskHost`."""
        machine.chown_node_directory(name)
        await super().attach(name, path)
        shutil.chown(path, machine.USER, machine.USER)
        file = _drop_in_file(name)
        machine.make_directory(file.parent)
        replace_file(file, drop_in(name, path).encode())
        file.chmod(0o644)
        await machine.call("systemctl", "daemon-reload")

    async def detach(self, name: str) -> None:
        """See `DiskHost`."""
        await machine.call("systemctl", "disable", "--now", _unit(name))
        _drop_in_file(name).unlink(missing_ok=True)
        await machine.call("systemctl", "daemon-reload")
        unlink_disk(self.base / name)

    async def start(
        self, newest: ClusterMap, member: ClusterNode, credentials: NodeCredentials | None
    ) -> None:
        """See `DiskHost`."""
        await serve_here(newest, member, credentials)

    async def stop(self, name: str) -> None:
        """See `DiskHost`."""
        await machine.call("systemctl", "stop", _unit(name))


def host_of(file: Path) -> DiskHost:
    """Return what runs the local members of a cluster file's cluster. Raises `ConfigError`."""
    directory = ClusterDir.of_file(file)
    if not directory.has_map():
        raise ConfigError(
            f"no node runs from {directory.path}: run the command on the machine of the disk, "
            f"with --cluster {machine.ETC / 'cluster.json'} or the file in its cluster directory"
        )
    known = directory.load_map()
    if directory.path == machine.ETC and not directory.local_nodes(known):
        return SystemdHost()
    directory.become_owner(known)
    return DirectoryHost(directory)


def drop_in(name: str, path: Path) -> str:
    """The settings with which a chunkserver's unit waits for its disk and may write to it."""
    escaped = str(path).replace("%", "%%")
    return (
        "# Written by `dfs node disk`.\n"
        f'[Unit]\nRequiresMountsFor="{escaped}"\n\n'
        f'[Service]\nReadWritePaths="{escaped}"\n'
        f"Environment={METRICS_OFFSET}={position_of(name)}\n"
    )


def _unit(name: str) -> str:
    return f"dfs-chunkserver@{name}"


def _drop_in_file(name: str) -> Path:
    return machine.UNITS / f"{_unit(name)}.service.d" / "disk.conf"
