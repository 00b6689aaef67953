"""`dfs kv export` and `dfs kv import`."""

import os
from typing import BinaryIO, Unpack

import click

from dfs.base.formatting import count
from dfs.cli.common.invocation import (
    InputFileType,
    JsonObject,
    cluster_option,
    json_result,
    standard_stream,
    warn,
    writing_stdout,
)
from dfs.cli.keys.arguments import QuorumFlags, chosen, quorum_options, with_store


@click.command()
@cluster_option
@quorum_options("n", "r", "pr")
@click.argument("prefix", default="")
def export(cluster_path: str | None, prefix: str, **options: Unpack[QuorumFlags]) -> None:
    """Write the keys with PREFIX to standard output.

    The export is JSON lines with the settings of their keyspaces, all siblings and the expiries. It
    ends with a count and a checksum. It reads by quorum, and is not a point in time.

    \b
    Example:
      dfs kv export carts/ > carts.jsonl
    """
    out = standard_stream("stdout")
    start = os.fsencode(prefix)
    with writing_stdout():
        keys = with_store(cluster_path, lambda s: s.export_keys(start, out, **chosen(options)))
        out.flush()
    click.echo(f"exported {count(keys, 'key')}", err=True)


@click.command("import")
@cluster_option
@json_result
@click.argument("file", type=InputFileType())
def import_(cluster_path: str | None, file: BinaryIO) -> JsonObject:
    """Give the keys in FILE their values.

    FILE is an export, which `jq` may have reformatted or filtered, or has JSON lines such as
    {"key": "colour", "value": "blue"}. A key may occur only once.

    If FILE is `-`, it is read from standard input. The command verifies a temporary copy of the
    whole file first, and creates the missing keyspaces. It leaves other keys alone, and can be
    repeated: it sets a counter instead of adding to it.
    """
    report = with_store(cluster_path, lambda store: store.import_keys(file, warn=warn))
    for keyspace in report.created:
        click.echo(f"created keyspace {keyspace.name}")
    click.echo(
        f"wrote {count(report.written, 'key')}; {report.unchanged} unchanged,"
        f" {report.expired} expired"
    )
    return report._asdict() | {"created": [keyspace.name for keyspace in report.created]}


COMMANDS = (export, import_)
