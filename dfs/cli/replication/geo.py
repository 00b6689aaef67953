"""What `dfs site` and `dfs mirror` share: commands, options, connections and the status table."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

import click

from dfs.base.formatting import count, human_size, local_time, printable
from dfs.cli.common.completion import volume_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    json_result,
    run_async,
)
from dfs.cli.common.registry import with_registry
from dfs.cli.common.suggestions import files
from dfs.cli.common.units import duration
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.display.tables import table_lines
from dfs.cli.volumes.oldcopies import warn_if_too_small
from dfs.errors import ConfigError, Forbidden
from dfs.system.vfs import pathcheck

if TYPE_CHECKING:
    from dfs.client.registry import Registry
    from dfs.wire.geo_report import GeoReport


volume_argument = click.argument("volume", shell_complete=volume_names)
own_name_option = click.option(
    "--as",
    "own_name",
    default="",
    metavar="NAME",
    help="The name of this cluster among the volume's sites and mirrors. Only the first link can "
    "set it. [default: origin]",
)
timeout_option = click.option(
    "--timeout",
    default="10m",
    show_default=True,
    metavar="DURATION",
    callback=lambda _ctx, _option, text: duration(text) or inf,
    help="Give up after this time, such as 30s, 2h or never.",
)


class GeoPeerJson(TypedDict):
    """Another site, a mirror or a source. Lags and ages are in seconds."""

    name: str
    role: str
    direct: bool
    last_contact: float | None
    receive_lag: float | None
    send_lag: float | None
    last_change: int | None  # ns
    fetched_bytes: int
    error: str | None


class GeoStatusJson(TypedDict):
    """The output of `dfs site status --json` and `dfs mirror status --json`."""

    volume: str
    name: str
    role: str
    paused: bool
    conflicts: int
    pending_files: int
    error: str | None
    peers: list[GeoPeerJson]


def other_cluster_options[F: Callable[..., object]](flag: str) -> Callable[[F], F]:
    """Add the options that name the other end of a link."""
    cluster = click.option(
        flag,
        "other_path",
        required=True,
        metavar="FILE|DIR",
        shell_complete=files,
        help="The other cluster: its directory, or a file with operator access. It is used only "
        "for this command.",
    )
    volume = click.option(
        "--remote-volume",
        default="",
        metavar="NAME",
        help="The name of the volume in the other cluster. [default: VOLUME]",
    )
    return lambda command: cluster(volume(command))


def with_both[T](
    cluster_path: str | None, other_path: str, work: "Callable[[Registry, Registry], Awaitable[T]]"
) -> T:
    """Run `work` with the registries of this cluster and of the other one."""
    from dfs.cli.common.client import connect_registry

    other = Path(other_path)
    other = other / "cluster.json" if pathcheck.is_dir(other) else other
    advice = "create a file on the other cluster with `dfs user add --admin`, and copy it here"
    if not pathcheck.exists(other):
        raise ConfigError(f"there is no cluster file {other}: {advice}")

    async def run() -> T:
        async with AsyncExitStack() as stack:
            here = await stack.enter_async_context(connect_registry(cluster_file(cluster_path)))
            try:
                there = await stack.enter_async_context(connect_registry(other))
            except Forbidden as e:
                raise Forbidden(f"{other}: {e}; {advice}") from e
            result = await work(here, there)
            warn_if_too_small(there.cluster)
            return result

    return run_async(run)


@click.command()
@cluster_option
@json_result
@volume_argument
def pause(cluster_path: str | None, volume: str) -> JsonObject:
    """Stop offering and fetching changes in this cluster."""
    return set_paused(cluster_path, volume, paused=True)


@click.command()
@cluster_option
@json_result
@volume_argument
def resume(cluster_path: str | None, volume: str) -> JsonObject:
    """Continue the replication after `pause`."""
    return set_paused(cluster_path, volume, paused=False)


def set_paused(cluster_path: str | None, volume: str, *, paused: bool) -> JsonObject:
    """Run `pause` or `resume`."""
    from dfs.geo import control

    with_registry(cluster_path, lambda volumes: control.set_paused(volumes, volume, paused=paused))
    click.echo(f"replication of volume {volume} {'is paused' if paused else 'continues'}")
    return {"volume": volume, "paused": paused}


def wait(
    cluster_path: str | None, volume: str, role: str, peers: int | None, timeout: float
) -> JsonObject:
    """Run `wait` for a number of the peers with a role, or for all of them."""
    from dfs.geo.control import wait_until_sent

    async def work(volumes: "Registry") -> list[str]:
        with ProgressLine(f"replicating {volume}") as line:
            return await wait_until_sent(volumes, volume, role, peers, timeout, line.update)

    names = sorted(with_registry(cluster_path, work, mode="ro"))
    click.echo(f"the changes of volume {volume} have reached {', '.join(names)}")
    return {"volume": volume, "peers": names}


@click.command()
@cluster_option
@json_option
@volume_argument
def status(cluster_path: str | None, as_json: bool, volume: str) -> None:
    """Show the lag and errors of VOLUME's sites and mirrors.

    The command works at either end of a link. A lag is the age of the oldest change that may not
    have arrived. The exit status is 1 if replication has an error.
    """
    show_status(cluster_path, volume, as_json=as_json)


def show_status(cluster_path: str | None, volume: str, *, as_json: bool) -> None:
    """Run `status`, which exits with status 1 if replication has an error."""
    from dfs.geo.control import current_report

    async def work(volumes: "Registry") -> GeoStatusJson:
        report = await current_report(volumes, volume)
        return _status(volume, report, volumes.cluster.clock.elapsed_ns())

    status = with_registry(cluster_path, work, mode="ro")
    ends: list[GeoStatusJson | GeoPeerJson] = [status, *status["peers"]]
    errors = [f"{each['name']}: {each['error']}" for each in ends if each["error"]]
    if as_json:
        echo_json(status)
    else:
        click.echo("\n".join([*_status_lines(status), *map(printable, errors)]))
    if errors:
        click.get_current_context().exit(1)


def _status(volume: str, report: "GeoReport", now: int) -> GeoStatusJson:
    from dfs.wire.geo_report import MIRROR, SITE, SOURCE

    own = report.site
    own_role = MIRROR if SOURCE in report.own.links.values() else SITE if report.group else SOURCE
    peers: list[GeoPeerJson] = [
        {
            "name": name,
            "role": role,
            "direct": name in report.own.links,
            "last_contact": (row := report.progress.get(name)) and max(0, now - row.at) / 1e9,
            "receive_lag": None if role == MIRROR else report.lag(name, own, now),
            "send_lag": None if role == SOURCE else report.lag(own, name, now),
            "last_change": report.newest.get(name),
            "fetched_bytes": report.fetched_bytes.get(name, 0),
            "error": report.errors.get(name),
        }
        for name, role in sorted(report.roles().items())
    ]
    return {
        "volume": volume,
        "name": own,
        "role": own_role,
        "paused": report.paused,
        "conflicts": report.conflicts,
        "pending_files": report.pending,
        "error": report.errors.get(own),
        "peers": peers,
    }


def _status_lines(status: GeoStatusJson) -> list[str]:
    facts = [f"{status['role']} {status['name']}"]
    facts += ["paused"] if status["paused"] else []
    facts += [count(status["conflicts"], "conflict")] if status["role"] == "site" else []
    facts += [f"{count(n, 'file')} to update"] if (n := status["pending_files"]) else []
    rows = [["name", "role", "last contact", "receive lag", "send lag", "fetched", "last change"]]
    rows += [
        [
            peer["name"],
            peer["role"] + ("" if peer["direct"] else " (indirect)"),
            _age(peer["last_contact"]),
            "-" if peer["role"] == "mirror" else _age(peer["receive_lag"]),
            "-" if peer["role"] == "source" else _age(peer["send_lag"]),
            human_size(peer["fetched_bytes"]),
            local_time(peer["last_change"]) if peer["last_change"] else "-",
        ]
        for peer in status["peers"]
    ]
    return [
        f"volume {status['volume']}: {', '.join(facts)}",
        *(table_lines(rows) if rows[1:] else ()),
    ]


def _age(seconds: float | None) -> str:
    if seconds is None:
        return "unknown"
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"
