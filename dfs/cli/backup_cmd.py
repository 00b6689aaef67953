"""`dfs send` and `dfs receive`: backups, and volumes that move to another cluster."""

import os
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dfs.cli.completion import files, snapshot_names, volume_names
from dfs.cli.context import cluster_file, cluster_option, echo_json, json_option, warn
from dfs.cli.context import run as run_async
from dfs.cli.sizes import limit_of_bytes
from dfs.words import human_size, local_time, printable

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dfs.client.backup.format import Head
    from dfs.client.backup.receiving import Received
    from dfs.client.backup.sending import Sent
    from dfs.client.chunks.client import ChunkClient
    from dfs.client.connect import Cluster


def _filled(_ctx: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    """Of a variable that was never set: sending something else unasked would be a surprise."""
    if text is not None and not text.strip():
        raise click.BadParameter("the value is empty; give a value or leave the option out")
    return text


@click.command()
@cluster_option
@json_option
@click.option(
    "--snapshot",
    callback=_filled,
    metavar="NAME",
    shell_complete=snapshot_names,
    help="What to send; without it, what the volume holds now.",
)
@click.option(
    "--at",
    callback=_filled,
    metavar="TIME",
    help="Send what it held at a time, such as `yesterday`.",
)
@click.option(
    "--from",
    "since",
    callback=_filled,
    metavar="NAME",
    shell_complete=snapshot_names,
    help="Send only what has changed since this snapshot, which the receiver has.",
)
@click.option(
    "--resume",
    metavar="TOKEN",
    default="",
    help="Go on where `dfs receive --token VOLUME` says; empty: from the beginning.",
)
@click.option(
    "-o",
    "--output",
    metavar="FILE|DIR",
    default="-",
    shell_complete=files,
    help="Write there; into a directory in parts, which may be continued.",
)
@click.option(
    "--part-size",
    type=limit_of_bytes,
    default="256MiB",
    show_default=True,
    metavar="SIZE",
    help="Of the files in a directory.",
)
@click.argument("volume", shell_complete=volume_names)
def send(
    cluster_path: str | None,
    as_json: bool,
    snapshot: str | None,
    at: str | None,
    since: str | None,
    resume: str,
    output: str,
    part_size: int,
    volume: str,
) -> None:
    """Write VOLUME as a stream, from which `dfs receive` makes a volume on any cluster.

    That goes to standard output, through ssh or into a file. Data is sent as it is stored,
    compressed, and each chunk once. Files that change meanwhile do no harm: it is the state of one
    moment.

    \b
    Examples:
      dfs send photos | ssh backup dfs receive photos
      dfs send photos --snapshot tuesday --from monday | ssh backup dfs receive photos
      dfs send photos -o /mnt/bucket/photos/
    """
    from dfs.cli.client import registry, session_name
    from dfs.cli.outlet import outlet
    from dfs.cli.progress import Meter
    from dfs.cli.streams import destination
    from dfs.client.backup.sending import Sender
    from dfs.client.backup.source import source
    from dfs.client.diagnosis import reached

    if snapshot and at:
        raise click.UsageError("--snapshot and --at cannot be used together")
    into = outlet(os.fsencode(output))
    beside = into is None or not into.is_stdout  # what we print is no part of the stream
    if not beside and sys.stdout is not None and sys.stdout.isatty():
        raise click.UsageError(
            "refusing to write a backup stream to a terminal: pipe it into `dfs receive`, "
            "redirect it, or name a file with -o"
        )
    wanted = f"snapshot:{snapshot}" if snapshot else at or ""
    base = f"snapshot:{since}" if since else ""

    async def work() -> "tuple[Head, Sent]":
        async with (
            destination(output, part_size, into) as where,
            reached(cluster_file(cluster_path)) as cluster,
            registry(cluster) as volumes,
            source(
                *(volumes, volume),
                at=wanted,
                since=base,
                resume=resume or where.token,
                by=session_name(cluster),
                lasting=lambda: bool(resume) or where.lasting,
            ) as found,
        ):
            head = where.continued(found.head)
            for name in found.silent:
                warn(f"a mount did not sync in time, so its last writes may be missing: {name}")
            chunks = _chunks(cluster, found.there.params)
            with Meter("send") as meter, where.opened() as sink:
                meter.expect(head.size)
                sender = Sender(found.there, chunks, sink, alive=found.renew, progress=meter.done)
                return head, await sender.run(head)

    head, sent = run_async(work)
    if as_json:
        echo_json(_as_dict(head, sent), sys.stdout if beside else sys.stderr)
    elif beside:
        rest = f"the rest of volume {volume} as of {local_time(head.time)}" if head.after else ""
        click.echo(f"sent {rest or f'volume {volume}'}, {human_size(sent.size)} of file data")


@click.command()
@cluster_option
@json_option
@click.option(
    "-i",
    "--input",
    "source",
    metavar="FILE|DIR",
    default="-",
    shell_complete=files,
    help="Read from there: a file, or a directory with the parts of a stream.",
)
@click.option(
    "--check", is_flag=True, help="Receive nothing; read the stream, and prove that it is whole."
)
@click.option(
    "--token", is_flag=True, help="Receive nothing; print what `dfs send --resume` wants to know."
)
@click.option(
    "--force", is_flag=True, help="Bring a volume forward that is in use; its mounts open it anew."
)
@click.argument("volume", default="", shell_complete=volume_names)
def receive(
    cluster_path: str | None,
    as_json: bool,
    source: str,
    check: bool,
    token: bool,
    force: bool,
    volume: str,
) -> None:
    """Make VOLUME from a stream of `dfs send`, from standard input or a file.

    It can be opened once all of it has arrived and was proven to be what was sent. What is cut off
    stays, and the next attempt goes on there; data that the cluster has is not stored again.

    A stream of `dfs send --from` brings a volume forward that was received before: all at once,
    when everything is there. What was changed in it meanwhile is kept as a snapshot. To
    receive such a stream again changes nothing.

    The volume gets the key, quotas and number of copies that the source had when it was sent,
    except those that were changed on this side.

    \b
    Examples:
      dfs receive photos -i /mnt/bucket/photos/
      dfs receive --check -i /mnt/bucket/photos/
      dfs send photos --resume "$(ssh backup dfs receive --token photos)" |
        ssh backup dfs receive photos
    """
    from dfs.cli.client import registry, session_name
    from dfs.cli.progress import Meter
    from dfs.cli.streams import Input
    from dfs.client.backup import target
    from dfs.client.diagnosis import reached
    from dfs.client.registry import check_name

    if check:
        _check(None if source == "-" else Path(source), as_json)
        return
    if not volume:
        raise click.UsageError("Missing argument 'VOLUME'.")
    check_name(volume)

    async def where() -> str:
        async with reached(cluster_file(cluster_path)) as cluster, registry(cluster) as volumes:
            return await target.token(volumes, volume)

    async def work() -> "tuple[Received, bool]":
        with Input(None if source == "-" else Path(source)) as stream:
            async with reached(cluster_file(cluster_path)) as cluster, registry(cluster) as volumes:
                with Meter("receive") as meter:
                    received = await target.receive(
                        *(volumes, volume, stream.reader(), partial(_chunks, cluster)),
                        by=session_name(cluster),
                        force=force,
                        expect=meter.expect,
                        progress=meter.done,
                    )
                return received, stream.more()

    if token:
        click.echo(run_async(where))
        return
    received, more = run_async(work)
    if as_json:
        echo_json(
            {
                "volume": volume,
                "snapshot": received.snapshot,
                "root": received.root.hex(),
                "items": received.items,
                "chunks": received.chunks,
                "bytes": received.size,
                "bytes_stored": received.stored,
                "before": received.before,
                "applied": received.applied,
            }
        )
    elif not received.applied:
        how = "was received before" if received.repeated else "is older than the newest received"
        click.echo(
            f"snapshot {received.snapshot} {how}, so volume {volume} is unchanged; to return to "
            f"that snapshot, run `dfs snapshot rollback {volume} {received.snapshot}`"
        )
    else:
        click.echo(
            f"received volume {volume}, {human_size(received.size)} of file data; it is kept as"
            f" snapshot {received.snapshot}"
        )
        if received.before:
            click.echo(
                "the volume had local changes: its previous contents are saved as snapshot "
                f"{received.before}"
            )
    if more:
        warn(
            f"the input has more data after the stream of volume {volume}: receive each stream "
            "separately"
        )
        click.get_current_context().exit(1)


def _check(path: Path | None, as_json: bool) -> None:
    """Look at a stream without a cluster."""
    from dfs.cli.progress import Meter
    from dfs.cli.streams import Input
    from dfs.client.backup.checking import check

    async def work() -> "tuple[Head, Sent]":
        with Input(path) as stream, Meter("check") as meter:
            return await check(stream.reader(), expect=meter.expect, progress=meter.done)

    head, found = run_async(work)
    if as_json:
        echo_json(_as_dict(head, found))
        return
    what = f"snapshot {head.snapshot} of volume" if head.snapshot else "volume"
    since = f", as changes since snapshot {head.base_snapshot}" if head.base is not None else ""
    text = f"{what} {head.volume} of {local_time(head.time)}, {human_size(found.size)} of file data"
    click.echo(printable(f"whole: {text}{since}"))


def _as_dict(head: "Head", found: "Sent") -> dict[str, Any]:
    return {
        "volume": head.volume,
        "snapshot": head.snapshot,
        "from": head.base_snapshot,
        "time": head.time,
        "root": head.root.hex(),
        "items": found.items,
        "chunks": found.chunks,
        "bytes": found.size,
    }


def _chunks(cluster: "Cluster", params: "Mapping[str, Any]") -> "ChunkClient":
    from dfs.client.chunks.client import ChunkClient

    return ChunkClient(
        *(cluster.rpc, cluster.get_map, cluster.clock), salt=params["salt"], random=cluster.random
    )
