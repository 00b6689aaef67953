"""The measuring loop and the tables of `dfs top`."""

import itertools
import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

import click
import trio

from dfs.base.formatting import human_size, printable
from dfs.cli.display.screen import refreshed_screen
from dfs.cli.display.tables import table_lines
from dfs.cli.monitoring.health_output import movement_lines, verdict_line
from dfs.client.diagnosis import reached
from dfs.monitor.clients import ClientLoad, ClientMeter, VolumeLoad, volume_loads
from dfs.monitor.load import DaemonLoad, LoadMeter
from dfs.monitor.poller import ClusterMonitor

_RATES = ["requests/s", "write/s", "read/s"]


@dataclass(frozen=True, slots=True)
class _LoadReport:
    time: int  # ns
    volumes: list[VolumeLoad]
    clients: list[ClientLoad]
    daemons: list[DaemonLoad]


async def show_load(
    file: Path, interval: float, count: int | None, rows: int, as_json: bool
) -> None:
    """Print `count` reports, or go on until cancelled."""
    async with reached(file, name="dfs top") as cluster:
        monitor = ClusterMonitor(cluster)
        clients = ClientMeter(cluster)
        daemons = LoadMeter(cluster)
        before = await monitor.poll()
        then = trio.current_time()
        await clients.read({})
        await daemons.read()
        with refreshed_screen() as draw:
            for _ in itertools.islice(itertools.count(), count):
                await trio.sleep(interval)
                report, now = await monitor.poll(), trio.current_time()
                active = await clients.read({volume.id: volume.name for volume in report.volumes})
                volumes = volume_loads(before, report, now - then, active)
                load = _LoadReport(cluster.clock.time_ns(), volumes, active, await daemons.read())
                if as_json:
                    click.echo(json.dumps(asdict(load)))
                else:
                    draw(
                        [
                            verdict_line(report),
                            *movement_lines(report.movements),
                            *_tables(load, rows),
                        ]
                    )
                before = report
                then = now


def _tables(load: _LoadReport, rows: int) -> Iterator[str]:
    daemons = sorted((d for d in load.daemons if not d.error), key=lambda d: -d.cpu)
    for head, body in (
        (
            ["volume", *_RATES, "commits/s", "clients"],
            [[v.name, *_rates(v), f"{v.commits:.0f}", str(v.clients)] for v in load.volumes],
        ),
        (
            ["client", *_RATES, "volume", "address"],
            [
                [printable(c.name), *_rates(c), c.volume or "-", " ".join(c.hosts)]
                for c in load.clients
            ],
        ),
        (
            ["daemon", *_RATES, "CPU", "fsync p99"],
            [[f"{d.node} {d.role}", *_rates(d), f"{d.cpu:.0%}", _sync_latency(d)] for d in daemons],
        ),
    ):
        yield ""
        yield from table_lines([head, *body[:rows]])
        if len(body) > rows:
            yield f"and {len(body) - rows} more"
    yield from (f"{d.node} {d.role}: {d.error}" for d in load.daemons if d.error)


def _rates(load: VolumeLoad | ClientLoad | DaemonLoad) -> list[str]:
    return [f"{load.requests:.0f}", human_size(load.written_bytes), human_size(load.read_bytes)]


def _sync_latency(daemon: DaemonLoad) -> str:
    latency = daemon.latencies.get("fsync")
    return "-" if latency is None else f"{latency.p99 * 1000:.1f} ms"
