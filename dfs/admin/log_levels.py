"""Changes the log level of running daemons and mounts; see `dfs.system.log_level`."""

from pathlib import Path

import trio

from dfs.admin.node_queries import named_nodes
from dfs.admin.nodes import reach
from dfs.base.clock import SystemClock
from dfs.block.stack import served_path
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import ConfigError, DfsError, UnknownMethod
from dfs.mounts.serving import servers_of, serving
from dfs.rpc import calls
from dfs.system.log_level import change_log_level
from dfs.system.vfs.mountinfo import canonical
from dfs.wire.methods import node_rpc

TIMEOUT = 10.0  # seconds for a daemon to answer; one that is being debugged may be slow


async def set_daemon_log_level(
    file: Path, node_name: str | None, level: str, seconds: float
) -> dict[tuple[str, str], str | None]:
    """Change the daemons of one node or of all; return each (node, program) with its error."""
    errors: dict[tuple[str, str], str | None] = {}
    request = node_rpc.NodeLoggingRequest(level, seconds)

    async def ask(daemon: tuple[str, str], address: str) -> None:
        try:
            await calls.call(cluster.rpc, address, node_rpc.LOGGING, request, timeout=TIMEOUT)
        except UnknownMethod:
            errors[daemon] = "it runs a release before 0.4: upgrade it"
        except DfsError as e:
            errors[daemon] = str(e)
        else:
            errors[daemon] = None

    async with reach(file) as cluster:
        nodes = named_nodes(cluster.get_map(), node_name)
        async with trio.open_nursery() as nursery:
            for node in nodes:
                for role, program in PROGRAMS.items():
                    if address := node.address(role):
                        nursery.start_soon(ask, (node.name, program), address)
    return dict(sorted(errors.items()))


def set_mount_log_level(where: Path, level: str, seconds: float) -> Path:
    """Change the mount on this directory, and return its full path. Raises `ConfigError`."""
    path = canonical(where)
    pids = serving(served_path(path))
    if not pids:
        raise ConfigError(
            f"no dfs mount process serves {path}: `findmnt -t fuse.dfs,fuseblk.dfs` lists mounts"
        )
    pids += [server for supervisor in pids for server in servers_of(supervisor)]
    until = SystemClock().time_ns() / 1e9 + seconds
    changed = [pid for pid in pids if change_log_level(pid, level, until)]
    if not changed:
        raise ConfigError(
            f"the log level of the mount on {path} cannot be changed: run the command as the user"
            " who mounted it, or mount again if it runs a release before 0.4"
        )
    return path
