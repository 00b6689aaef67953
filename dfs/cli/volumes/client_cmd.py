"""`dfs client` and `dfs locks`, which show who uses a volume, and keep clients out."""

import os
import re
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import count, human_duration, printable
from dfs.base.ids import ROOT_INO
from dfs.cli.common.completion import volume_names, volumes_and_locations
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    json_result,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.display.tables import print_table
from dfs.cli.monitoring.log_level_cmd import mount_log_level

if TYPE_CHECKING:
    from dfs.client.check.clients import ListedLock, UnreportedClient, VolumeClient

PARALLEL = 32  # volumes that are asked at once
_CLIENT_ID = re.compile(r"([^/]+)/([0-9a-f]{16})")

Locks = list[tuple[bytes, "ListedLock"]]  # with the paths of their files


@click.group(cls=CommandGroup)
def client() -> None:
    """List or evict the mounts and programs that use volumes."""


client.add_command(mount_log_level)


@client.command("list")
@click.argument("volume", required=False, shell_complete=volume_names)
@cluster_option
@json_option
def list_(volume: str | None, cluster_path: str | None, as_json: bool) -> None:
    """List the clients of VOLUME, or of all volumes that you may use.

    The command disturbs no client. The exit status is 1 if a volume does not answer.

    \b
    Examples:
      dfs client list
      dfs client list photos --json
    """
    found, failures = run_async(_find_clients, cluster_file(cluster_path), volume)
    if as_json:
        echo_json([asdict(each) for each in found])
    elif found:
        head = "ID", "USER", "HOST", "PID", "MODE", "LAST CONTACT", "LEASES", "PROGRAM"
        print_table([head, *map(_client_row, found)], right=(3,))
    elif not failures:
        click.echo("no clients")
    for failure in failures:
        warn(failure)
    click.get_current_context().exit(1 if failures else 0)


async def _find_clients(file: Path, name: str | None) -> "tuple[list[VolumeClient], list[str]]":
    import trio

    from dfs.client.check.clients import list_clients
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume, list_volumes
    from dfs.client.registry import CREATED, VolumeInfo
    from dfs.errors import DfsError, VolumeDeleted

    found: list[VolumeClient] = []
    failures: list[str] = []
    timeout = quorum_timeout()
    limit = trio.Semaphore(PARALLEL)

    async def ask(info: VolumeInfo) -> None:
        try:
            async with limit:
                found.extend(await list_clients(cluster, info, timeout=timeout, readers=True))
        except DfsError as e:
            if not isinstance(e, VolumeDeleted):  # A deleted volume has no clients.
                failures.append(f"the clients of volume {info.name} are unknown: {e}")

    async with reached(file, name="dfs client list") as cluster:
        if name is None:
            volumes = await list_volumes(cluster, timeout=timeout)
        else:
            volumes = [(await find_volume(cluster, name, timeout=timeout))[0]]
        async with trio.open_nursery() as nursery:
            for info in volumes:
                if info.state == CREATED:
                    nursery.start_soon(ask, info)
    found.sort(key=lambda each: (each.volume, each.host or "", each.id, each.session))
    return found, sorted(failures)


def _client_row(each: "VolumeClient") -> tuple[str, ...]:
    kinds = Counter(lease.kind for lease in each.leases)
    leases = ", ".join(f"{number} {kind}" for kind, number in sorted(kinds.items()))
    if any(lease.root == ROOT_INO and lease.kind == "write" for lease in each.leases):
        leases = "whole volume"
    idle = each.last_contact
    cells = (
        each.id,
        "-" if each.user is None else each.user or "(operator)",
        each.host or "-",
        str(each.pid or "-"),
        "evicted" if each.evicted else {"rwx": "exclusive"}.get(each.mode, each.mode),
        "-" if idle is None else f"{human_duration(idle)} ago",
        leases or "-",
        each.program or "-",
    )
    return tuple(map(printable, cells))


@client.command()
@json_result
@click.argument("client_id", metavar="ID")
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Keep the client out even if it has no session now. The ID is then not checked.",
)
@click.option(
    "--forget-oldest",
    is_flag=True,
    help="If the volume's list of evicted clients is full, allow the oldest one to return.",
)
@cluster_option
def evict(client_id: str, force: bool, forget_oldest: bool, cluster_path: str | None) -> JsonObject:
    """Free the locks and leases of a client, and keep it out.

    ID is from `dfs client list`. Everything that the client has synced is kept, and its other
    changes may be lost. Its programs get I/O errors. If the client does not respond, the command
    takes about 15 s, until the client's leases have expired. It needs operator access, and is safe
    to repeat.

    A new mount or process on the same machine is a new client. To keep a user out, run `dfs user
    revoke`.

    \b
    Example:
      dfs client evict photos/3fa91c20be7749af
    """
    match = _CLIENT_ID.fullmatch(client_id)
    if match is None:
        raise click.UsageError(
            f"{client_id!r} is not a client ID such as photos/3fa91c20be7749af: `dfs client list`"
            " shows the IDs"
        )
    file = cluster_file(cluster_path)
    evicted = bytes.fromhex(match[2])
    with ProgressLine("waiting until the client's leases have expired"):
        run_async(_evict, file, match[1], evicted, force, forget_oldest)
    click.echo(f"evicted {client_id}")
    return {"id": client_id, "volume": match[1]}


async def _evict(file: Path, volume: str, evicted: bytes, force: bool, forget_oldest: bool) -> None:
    from dfs.client.check.clients import evict_client
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume

    async with reached(file, name="dfs client evict") as cluster:
        info, _ = await find_volume(cluster, volume, timeout=quorum_timeout())
        await evict_client(
            cluster,
            info,
            evicted,
            timeout=quorum_timeout(),
            force=force,
            forget_oldest=forget_oldest,
        )


@client.command()
@json_result
@click.argument("host")
@cluster_option
def unfence(host: str, cluster_path: str | None) -> JsonObject:
    """Let a fenced machine use volumes again.

    The failover controller of Kubernetes fences a lost node, and lifts the fence when the node has
    recovered. Use this command if the controller is gone, or if the machine has left Kubernetes.
    Mounts and programs from before the fence stay out. It needs operator access.

    \b
    Example:
      dfs client unfence node2
    """
    lifted = run_async(_unfence, cluster_file(cluster_path), host)
    click.echo(printable(f"lifted {count(lifted, 'fence')} of {host}"))
    return {"host": host, "lifted": lifted}


async def _unfence(file: Path, host: str) -> int:
    from dfs.client.check.clients import lift_fence
    from dfs.client.diagnosis import reached
    from dfs.errors import Unreachable
    from dfs.monitor.fences import FenceTracker
    from dfs.volume.grants.host_fences import session_host

    async with reached(file, name="dfs client unfence") as cluster:
        survey = await FenceTracker(cluster).survey()
        fences = survey.fences.get(session_host(host), {})
        for volume, seq in fences.items():
            await lift_fence(cluster, volume, host, seq, timeout=quorum_timeout())
    if survey.unread or not survey.available:
        raise Unreachable(
            f"{host} may still be fenced off volumes that do not answer: see `dfs health`, and"
            " repeat the command"
        )
    return len(fences)


@click.command()
@click.argument("where", metavar="VOLUME[:/PATH]", shell_complete=volumes_and_locations)
@cluster_option
@json_option
def locks(where: str, cluster_path: str | None, as_json: bool) -> None:
    """Show which processes hold or wait for file locks.

    The command lists the flock and fcntl locks in VOLUME, or on the files at and below PATH. It
    asks every client, and waits up to 3 s for the answers. A line "not reported by" names each
    client that may have further locks. The exit status is 1 if a client has more locks than it can
    report.

    \b
    Examples:
      dfs locks photos
      dfs locks photos:/catalog.db --json
    """
    place = LOCATION.convert(where if ":" in where else f"{where}:", None, None)
    found, unreported = run_async(_find_locks, cluster_file(cluster_path), place)
    if as_json:
        listed = [{"path": os.fsdecode(path), **asdict(lock)} for path, lock in found]
        echo_json({"locks": listed, "unreported": [asdict(each) for each in unreported]})
    else:
        _print_locks(found, unreported)
    if any(each.truncated for each in unreported):
        click.get_current_context().exit(1)


def _print_locks(found: "Locks", unreported: "list[UnreportedClient]") -> None:
    if found:
        head = "PATH", "STATE", "LOCK", "BYTES", "HOST", "PID", "CLIENT"
        print_table([head, *(_lock_row(*each) for each in found)], right=(5,))
    elif not unreported:
        click.echo("no locks")
    for each in unreported:
        click.echo(printable(f"not reported by {each.client}, {each.name}: {each.reason}"))


async def _find_locks(file: Path, place: VolumeLocation) -> "tuple[Locks, list[UnreportedClient]]":
    from dfs.cli.common.client import session_name
    from dfs.cli.common.invocation import interruptible
    from dfs.cli.common.lookup import prefix_errors
    from dfs.client.check.clients import list_locks
    from dfs.client.check.lock_paths import paths_below
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume
    from dfs.client.session.session import open_session

    timeout = quorum_timeout()
    async with reached(file, name="dfs locks") as cluster:
        info, _ = await find_volume(cluster, place.volume, timeout=timeout)
        found, unreported = await list_locks(cluster, info, timeout=timeout)
        if not found and place.path == b"/":  # A session would wait for a hung lease holder.
            return [], unreported
        name = session_name(cluster)
        reading = open_session(cluster, info.volume_id, mode="ro", name=name, deadline=timeout)
        async with reading as session:
            with interruptible(), prefix_errors(place):
                inodes = {lock.inode for lock in found}
                paths = await paths_below(session, inodes, place.lookup_path)
    shown = [(paths[lock.inode], lock) for lock in found if lock.inode in paths]
    return sorted(shown, key=lambda each: (each[0], each[1].state, each[1].start)), unreported


def _lock_row(path: bytes, lock: "ListedLock") -> tuple[str, ...]:
    span = f"{lock.start}-{'end' if lock.end is None else lock.end}"
    cells = (
        os.fsdecode(path),
        lock.state,
        f"{lock.mode} {lock.call}",
        "all" if span == "0-end" else span,
        lock.host or "-",
        str(lock.pid or "-"),
        lock.client,
    )
    return tuple(map(printable, cells))
