"""`dfs warmup`, which loads files into the disk cache of this machine."""

import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, cast

import click

from dfs.base.formatting import count, human_size
from dfs.cli.common.at import at_option
from dfs.cli.common.each_operand import on_each
from dfs.cli.common.invocation import cluster_file, cluster_option, echo_json, json_option, warn
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.volumes.mount_cmd import disk_cache_options, mount
from dfs.cli.volumes.mount_config import configured_options, use_configured_key
from dfs.errors import ConfigError
from dfs.mounts.mount_options import parse_cache_size

if TYPE_CHECKING:
    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.chunks.client import ChunkClient
    from dfs.client.filesystem import FileSystem


@click.command()
@cluster_option
@json_option
@at_option
@disk_cache_options
@click.option(
    "--jobs",
    type=click.IntRange(1, 64),
    default=8,
    show_default=True,
    metavar="N",
    help="Chunks to fetch at once.",
)
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def warmup(
    cluster_path: str | None,
    as_json: bool,
    at: str | None,
    cache_dir: str | None,
    cache_size: str | None,
    jobs: int,
    places: tuple[VolumeLocation, ...],
) -> None:
    """Load files and directory trees of a volume into this machine's disk cache.

    Mounts with the same --cache-dir then read them without asking the chunkservers. Run the
    command as the user who runs the mounts. It takes the cache's options and the volume's key
    from dfs.toml, as `dfs mount` does.

    \b
    Example:
      dfs warmup --cache-dir /var/cache/dfs --cache-size 200G datasets:/images
    """
    from dfs.cli.common.lookup import stat_location
    from dfs.client.caches.cache_warmup import WarmupTotals, warm_up
    from dfs.client.diskcache.cache import describe_failure
    from dfs.client.diskcache.directory import CacheDirectory

    if len({place.volume for place in places}) > 1:
        raise click.UsageError("all paths must be in one volume: run the command for each volume")
    configured = configured_options(cluster_file(cluster_path), mount, places[0].volume)
    use_configured_key(configured)
    if not (parent := cache_dir or configured.get("cache_dir")):
        raise click.UsageError("no cache is selected: use --cache-dir, or cache-dir in dfs.toml")
    size = parse_cache_size(cache_size or configured.get("cache_size"))
    directory = CacheDirectory(Path(parent), size, warn)
    totals = WarmupTotals()
    try:
        directory.prepare()
    except OSError as e:
        raise ConfigError(describe_failure(directory, e)) from e

    def summary() -> str:
        return (
            f"{count(totals.files, 'file')}, {human_size(totals.fetched_bytes)} fetched,"
            f" {human_size(totals.already_cached_bytes)} already cached"
        )

    async def work(fs: "FileSystem", top: VolumeLocation, problems: "ErrorReporter") -> None:
        with ProgressLine("warming up", summary):
            await warm_up(
                fs,
                cast("ChunkClient", fs.chunk_store).use_disk_cache(directory),
                top.path,
                await stat_location(fs, top, follow=True),
                jobs=jobs,
                totals=totals,
                on_error=problems.below(top),
                on_progress=problems.note_progress,
            )

    began = time.time_ns()
    problems = on_each(cluster_path, places, work, at=at)
    loaded = totals.fetched_bytes + totals.already_cached_bytes
    # Sizes cannot tell this: files may share chunks, and the disk may run out of inodes first.
    fits = directory.newest_evicted < began
    if as_json:
        usage = {"used_bytes": directory.used, "capacity_bytes": directory.capacity}
        echo_json({**asdict(totals), **usage, "fits": fits})
    else:
        click.echo(summary())
    if not fits:
        warn(
            f"a cache of {human_size(directory.capacity)} is too small to keep all of"
            f" {human_size(loaded)}: raise --cache-size, or free space or inodes on its disk"
        )
    problems.finish()
