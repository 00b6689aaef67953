"""Gives a node new addresses while the cluster is down. See `dfs.daemon.links.new_addresses`."""

import fcntl
from pathlib import Path

from dfs.admin.local import ClusterDir
from dfs.admin.nodes import endpoint
from dfs.client.diagnosis import ping_all
from dfs.cluster.changes.edits import SetAddress, apply_edits
from dfs.cluster.map import ROLES, ClusterMap
from dfs.daemon.links.new_addresses import with_changes, write_changes
from dfs.errors import ConfigError, Forbidden
from dfs.system.vfs import pathcheck


async def is_down(directory: ClusterDir) -> bool:
    """Whether the directory has nodes, their daemons are stopped, and no majority answers."""
    if not directory.has_any_map():
        return False
    cluster = directory.load_map()
    places = directory.data_directories(cluster)
    if not places or any(map(_has_daemon, places)):
        return False
    voters = [cluster.node(number).metadata_addr for number in cluster.voters]
    async with endpoint(cluster, ClusterDir(places[0])) as rpc:  # with that daemon's credential
        failures = (await ping_all(rpc, voters)).values()
    silent = sum(not isinstance(e, Forbidden) for e in failures)
    return 2 * silent >= len(voters)


def _has_daemon(data: Path) -> bool:
    """Whether a process holds the lock of a data directory. Raises `ConfigError`."""
    try:
        with (data / "LOCK").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except BlockingIOError, PermissionError:  # or this user could not change it anyway
        return True
    except OSError as e:
        raise ConfigError(f"cannot tell whether a daemon uses {data}: {e.strerror}") from e
    return False


def record_addresses(directory: ClusterDir, file: Path, edit: SetAddress) -> None:
    """Leave the addresses with the local daemons, and in the cluster `file`.

    A later call for the same node replaces them. Raises `ConfigError`.
    """
    cluster = directory.load_map()
    changes = directory.address_changes(cluster) | _changes_of(cluster, edit)
    changes = {old: new for old, new in changes.items() if old != new}
    moved = with_changes(cluster, changes)  # This refuses an address that is given twice.
    for data in directory.data_directories(cluster):
        write_changes(data, changes, cluster)
    beside = ClusterDir.of_file(file)
    if pathcheck.exists(beside.file):
        beside.write_seeds(moved)


def _changes_of(cluster: ClusterMap, edit: SetAddress) -> dict[str, str]:
    if edit.lost_roles():
        raise ConfigError("only a running cluster can declare a node lost: start a majority")
    # This refuses an address that another daemon has in the map, even if that one moves too. A
    # daemon could not tell which of the two a caller means.
    after = apply_edits(cluster, [edit])
    old = next(node for node in cluster.nodes if node.name == edit.name)
    new = after.node(old.number)
    given = zip(ROLES, (edit.metadata_addr, edit.chunk_addr), strict=True)
    changes = {old.address(role): new.address(role) for role, address in given if address}
    for address, successor in changes.items():
        if successor != address and successor in map(old.address, ROLES):
            raise ConfigError(
                f"{successor} belongs to the node's other daemon: choose another port"
            )
    return changes
