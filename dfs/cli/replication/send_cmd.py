"""`dfs send` and `dfs receive`, which back up volumes and move them between clusters."""

import contextlib
import os
import sys
from functools import partial
from typing import TYPE_CHECKING, TypedDict

import click

from dfs.base.formatting import human_size, local_time, printable
from dfs.cli.common.at import TIME_SYNTAX
from dfs.cli.common.completion import snapshot_names, volume_names
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
    warn,
)
from dfs.cli.common.suggestions import files
from dfs.cli.common.units import limit_of_bytes
from dfs.cli.volumes.oldcopies import warn_if_too_small

if TYPE_CHECKING:
    from dfs.client.backup.format import StreamHead
    from dfs.client.backup.receiving import ReceiveResult
    from dfs.client.backup.sending import SendResult


# The key `from` is a keyword, which rules out the class syntax.
StreamJson = TypedDict(
    "StreamJson",
    {
        "volume": str,
        "snapshot": str,
        "from": str,
        "time": int,
        "root": str,
        "items": int,
        "chunks": int,
        "bytes": int,
    },
)


def _not_empty(_ctx: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    """Refuse an empty value, such as an unset shell variable, instead of using the default."""
    if text is not None and not text.strip():
        raise click.BadParameter("the value is empty; give a value or leave the option out")
    return text


@click.command()
@cluster_option
@json_option
@click.option(
    "--snapshot",
    callback=_not_empty,
    metavar="NAME",
    shell_complete=snapshot_names,
    help="Send this snapshot. [default: the current contents of the volume]",
)
@click.option(
    "--at",
    callback=_not_empty,
    metavar="TIME",
    help=f"Send the volume as it was at TIME. {TIME_SYNTAX}",
)
@click.option(
    "--from",
    "since",
    callback=_not_empty,
    metavar="NAME",
    shell_complete=snapshot_names,
    help="Send an incremental stream: only the changes since this snapshot, which the "
    "receiver must already have.",
)
@click.option(
    "--resume",
    metavar="TOKEN",
    default="",
    help="Resume an interrupted transfer, with the token that `dfs receive --token VOLUME` "
    "prints. An empty token starts from the beginning.",
)
@click.option(
    "-o",
    "--output",
    metavar="FILE|DIR|URL",
    default="-",
    shell_complete=files,
    help="Write the stream to a file, or as numbered parts to a directory or s3://BUCKET/PREFIX. "
    "New files are private. An interrupted send of parts resumes when you repeat it. [default: "
    "standard output]",
)
@click.option(
    "--part-size",
    type=limit_of_bytes,
    default="256MiB",
    show_default=True,
    metavar="SIZE",
    help="Size of each part when the output is a directory. For S3, values above 16MiB count "
    "as 16MiB.",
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
    """Write VOLUME as a backup stream.

    `dfs receive` creates a volume from the stream, on this cluster or on another one. The
    stream holds the volume as of one point in time, so files may change while it is sent. Data
    is sent compressed, as it is stored, and each chunk is sent once.

    \b
    Examples:
      dfs send photos | ssh backup dfs receive photos
      dfs send photos --snapshot tuesday --from monday | ssh backup dfs receive photos
      dfs send photos -o /mnt/bucket/photos/
    """
    from dfs.cli.common.client import registry, session_name, warn_of_unsynced
    from dfs.cli.display.output import output_stream
    from dfs.cli.display.progress import ProgressMeter
    from dfs.client.backup.sending import StreamSender
    from dfs.client.backup.sinks import destination
    from dfs.client.backup.source import source
    from dfs.client.backup.target import chunk_client
    from dfs.client.diagnosis import reached
    from dfs.geo.staleness import catch_up

    if snapshot and at:
        raise click.UsageError("--snapshot and --at cannot be used together")
    into = output_stream(os.fsencode(output))
    stdout_is_free = into is None or not into.is_stdout
    if not stdout_is_free and sys.stdout is not None and sys.stdout.isatty():
        raise click.UsageError(
            "refusing to write a backup stream to a terminal: pipe it into `dfs receive`, "
            "redirect it, or name a file with -o"
        )
    wanted = f"snapshot:{snapshot}" if snapshot else at or ""
    base = f"snapshot:{since}" if since else ""

    async def work() -> "tuple[StreamHead, SendResult]":
        async with (
            destination(output, part_size, into) as where,
            reached(cluster_file(cluster_path)) as cluster,
            registry(cluster) as volumes,
            contextlib.AsyncExitStack() as stack,
        ):
            token = resume or where.token
            if not token and (stale := await catch_up(volumes, volume, current=not wanted)):
                warn(stale.warning)
            pinned = source(
                volumes,
                volume,
                at=wanted,
                since=base,
                resume=token,
                by=session_name(cluster),
                lasting=lambda: bool(resume) or where.lasting,
            )
            found = await stack.enter_async_context(pinned)
            head = where.continued(found.head)
            for name in found.silent:
                warn_of_unsynced(name)
            chunks = chunk_client(cluster, found.there.params)
            with ProgressMeter("send") as meter:
                meter.expect(head.size)
                async with where.writing() as sink:
                    sender = StreamSender(
                        found.there, chunks, sink, alive=found.renew, progress=meter.done
                    )
                    return head, await sender.run(head)

    head, sent = run_async(work)
    if as_json:
        echo_json(_as_dict(head, sent), sys.stdout if stdout_is_free else sys.stderr)
    elif stdout_is_free:
        rest = f"the rest of volume {volume} as of {local_time(head.time)}" if head.after else ""
        click.echo(f"sent {rest or f'volume {volume}'}, {human_size(sent.size)} of file data")


@click.command()
@cluster_option
@json_option
@click.option(
    "-i",
    "--input",
    "source",
    metavar="FILE|DIR|URL",
    default="-",
    shell_complete=files,
    help="Read the stream from a file, or from the parts in a directory or s3://BUCKET/PREFIX. "
    "[default: standard input]",
)
@click.option(
    "--check",
    is_flag=True,
    help="Only verify that the stream is complete and intact. Needs no cluster and no VOLUME.",
)
@click.option("--token", is_flag=True, help="Only print the token for `dfs send --resume`.")
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Apply an incremental stream even if the volume is in use. Its mounts reopen the volume.",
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
    """Create or update VOLUME from a stream written by `dfs send`.

    The volume can be opened only after the whole stream has arrived and has been verified. If
    the transfer is interrupted, the received part is kept and the next attempt continues from
    there. Data that the cluster already has is not stored again.

    An incremental stream (`dfs send --from`) updates a volume that was received before. The
    update is atomic. If the volume was changed on this side, its previous contents are saved as
    a snapshot. Receiving the same incremental stream twice changes nothing.

    The volume gets the encryption key, quotas and replication factor that the source had when
    it was sent, except for settings that were changed on this side.

    \b
    Examples:
      dfs receive photos -i /mnt/bucket/photos/
      dfs receive --check -i /mnt/bucket/photos/
      dfs send photos --resume "$(ssh backup dfs receive --token photos)" |
        ssh backup dfs receive photos
    """
    from dfs.cli.common.client import connect_registry, session_name
    from dfs.cli.display.progress import ProgressMeter
    from dfs.cli.replication.streams import open_input
    from dfs.client.backup import target
    from dfs.client.registry import check_name

    if check:
        _check(source, as_json)
        return
    if not volume:
        raise click.UsageError("Missing argument 'VOLUME'.")
    check_name(volume)

    async def where() -> str:
        async with connect_registry(cluster_file(cluster_path)) as volumes:
            return await target.token(volumes, volume)

    async def work() -> "tuple[ReceiveResult, bool]":
        with open_input(source) as stream:
            async with connect_registry(cluster_file(cluster_path)) as volumes:
                with ProgressMeter("receive") as meter:
                    received = await target.receive(
                        volumes,
                        volume,
                        stream.reader(),
                        partial(target.chunk_client, volumes.cluster),
                        by=session_name(volumes.cluster),
                        force=force,
                        expect=meter.expect,
                        progress=meter.done,
                    )
                warn_if_too_small(volumes.cluster)
                return received, stream.more()

    if token:
        found = run_async(where)
        if as_json:
            echo_json({"volume": volume, "token": found})
        else:
            click.echo(found)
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


def _check(source: str, as_json: bool) -> None:
    from dfs.cli.display.progress import ProgressMeter
    from dfs.cli.replication.streams import open_input
    from dfs.client.backup.checking import check

    async def work() -> "tuple[StreamHead, SendResult]":
        with open_input(source) as stream, ProgressMeter("check") as meter:
            return await check(stream.reader(), expect=meter.expect, progress=meter.done)

    head, found = run_async(work)
    if as_json:
        echo_json(_as_dict(head, found))
        return
    what = f"snapshot {head.snapshot} of volume" if head.snapshot else "volume"
    since = f", as changes since snapshot {head.base_snapshot}" if head.base is not None else ""
    text = f"{what} {head.volume} of {local_time(head.time)}, {human_size(found.size)} of file data"
    click.echo(printable(f"whole: {text}{since}"))


def _as_dict(head: "StreamHead", found: "SendResult") -> StreamJson:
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
