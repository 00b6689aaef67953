"""`dfs bench`, which measures the cluster from this machine."""

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import human_size
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    interruptible,
    json_option,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.units import limit_of_bytes
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.display.tables import print_table

if TYPE_CHECKING:
    from dfs.diagnostics.benchmark import BenchResult

PERCENTILES = ("p50", "p90", "p99", "max")


@click.command()
@cluster_option
@json_option
@click.option(
    "--size",
    type=limit_of_bytes,
    default="256MiB",
    show_default=True,
    metavar="SIZE",
    help="Size of the large file.",
)
@click.option(
    "--files",
    type=click.IntRange(1, 1_000_000),
    default=1000,
    show_default=True,
    metavar="N",
    help="Number of small files, of directories and of synced appends.",
)
@click.option(
    "--jobs",
    type=click.IntRange(1, 1024),
    default=8,
    show_default=True,
    metavar="N",
    help="Concurrent operations on small files and directories.",
)
def bench(cluster_path: str | None, as_json: bool, size: int, files: int, jobs: int) -> None:
    """Measure throughput and latency from this machine.

    The command writes and reads a large file and many small ones, changes directories, and
    times fsync. It uses the client library instead of a mount. Its temporary volume is deleted
    at the end, also after an error or Ctrl-C. It needs operator access, and refuses a size that
    would leave a disk nearly full.

    \b
    Example:
      dfs bench --size 4GiB --files 10000
    """
    from dfs.client.diagnosis import reached
    from dfs.diagnostics.benchmark import run_benchmark
    from dfs.diagnostics.workloads import BenchSize

    if not size:
        raise click.UsageError("--size must be more than 0")
    chosen = BenchSize(size, files, jobs)

    async def work() -> "list[BenchResult]":
        async with reached(cluster_file(cluster_path)) as cluster:
            with interruptible(), ProgressLine("measuring") as line:
                return await run_benchmark(
                    cluster,
                    chosen,
                    timeout=quorum_timeout(),
                    progress=lambda name, done, total: line.update(f"steps of {name}", done, total),
                    warn=warn,
                )

    results = run_async(work)
    if as_json:
        echo_json(asdict(chosen) | {"workloads": [asdict(result) for result in results]})
    else:
        print_table([["workload", "rate", *PERCENTILES], *map(_row, results)])


def _row(result: "BenchResult") -> list[str]:
    rate = human_size(result.rate) if result.unit == "bytes" else f"{result.rate:.0f} {result.unit}"
    times = [f"{1000 * result.latency[p]:.2f} ms" if result.latency else "-" for p in PERCENTILES]
    return [result.name, f"{rate}/s", *times]
