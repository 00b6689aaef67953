"""The options and arguments that the `dfs kv` commands share, and their connection."""

import math
import os
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypedDict, cast

import click

from dfs.cli.common.invocation import chosen_zone, cluster_file, quorum_timeout, run_async
from dfs.cli.common.units import duration
from dfs.cli.keys.entries import key_text
from dfs.cluster.keyspaces import LEVELS
from dfs.errors import DfsError, InvalidArgument

if TYPE_CHECKING:
    from dfs.client.keys.store import KeyStore
    from dfs.client.kv import Options

_NUMBERS = {
    "n": "Number of replicas that take part (N).",
    "r": "Read quorum: the number of replies that a read needs (R).",
    "w": "Write quorum: the number of durable copies that a write needs (W).",
    "pr": "Replies that must come from the key's own replicas, not from fallback nodes (PR).",
    "pw": "Durable copies that must be on the key's own replicas, not on fallback nodes (PW).",
}


class QuorumFlags(TypedDict, total=False):
    """The values of the options that `quorum_options` adds."""

    level: str | None
    n: int | None
    r: int | None
    w: int | None
    pr: int | None
    pw: int | None
    eventual: bool


def quorum_options[F: Callable[..., object]](*names: str) -> Callable[[F], F]:
    """Add --level, --eventual and the named quorum options to a command."""

    def add(command: F) -> F:
        command = click.option(
            "--eventual",
            is_flag=True,
            help="Allow R + W <= N, and do not wait for read repair. Reads may return stale "
            "values.",
        )(command)
        for name in reversed(names):
            command = click.option(f"--{name}", type=click.IntRange(0), help=_NUMBERS[name])(
                command
            )
        levels = click.Choice(LEVELS)
        return click.option(
            "--level",
            type=levels,
            help="Consistency level: how many replicas must answer. local-quorum is a majority in "
            "the client's zone; each-zone is a majority in every zone. [default: that of the "
            "keyspace, or quorum]",
        )(command)

    return add


hex_option = click.option(
    "--hex",
    "as_hex",
    is_flag=True,
    help="Read and print keys and values as hexadecimal, for binary data. JSON output marks "
    "binary data by itself.",
)


def argument_bytes(text: str, what: str, *, as_hex: bool) -> bytes:
    """Decode an argument as hex, or else return the bytes that were typed."""
    if not as_hex:
        return os.fsencode(text)
    try:
        return bytes.fromhex(text)
    except ValueError as e:
        raise InvalidArgument(
            f"{what} {text!r:.60} is not hexadecimal, which --hex requires"
        ) from e


def chosen(options: QuorumFlags) -> "Options":
    """The options that the user has given."""
    given = {
        name: value for name, value in options.items() if value is not None and value is not False
    }
    return cast("Options", given)  # The two types differ only in None.


def _lifetime(text: str) -> float:
    return duration(text) or math.inf


def ttl_option[F: Callable[..., object]](
    what: str, default: str = "as the keyspace", when: str = "after"
) -> Callable[[F], F]:
    """Add --ttl to a command that writes `what`."""
    return click.option(
        "--ttl",
        type=_lifetime,
        metavar="TIME|never",
        help=f"Let {what} expire {when} this time, such as 90s or 7d. [default: {default}]",
    )


def with_store[T](cluster_path: str | None, work: "Callable[[KeyStore], Awaitable[T]]") -> T:
    """Connect, and run `work`. An error says if its write may still take effect."""
    from dfs.client.diagnosis import reached
    from dfs.client.keys.store import open_store

    async def main() -> T:
        async with (
            reached(cluster_file(cluster_path)) as cluster,
            open_store(cluster, timeout=quorum_timeout(), zone=chosen_zone()) as store,
        ):
            return await work(store)

    try:
        return run_async(main)
    except DfsError as e:
        if e.outcome_unknown:
            e.args = (f"{e}; the write may still take effect",)
        raise


def parse_context(text: str | None, key: bytes, *, blind: bool) -> bytes | None:
    """The context of --context or --blind. Raises `InvalidArgument`."""
    from dfs.client.kv_contexts import from_text

    if text is None:
        return b"" if blind else None
    if blind:
        raise InvalidArgument("--blind and --context cannot be used together")
    context = from_text(key, text)
    if context is None:
        raise InvalidArgument(
            f"{text!r:.60} is not a context of the key {key_text(key)}: use the one that `dfs kv "
            "get` shows for this key"
        )
    return context
