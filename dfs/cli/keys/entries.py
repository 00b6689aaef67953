"""How the `dfs kv` commands show keys, values and the results of writes."""

from typing import TYPE_CHECKING

import click

from dfs.base.formatting import count, human_size
from dfs.base.json_bytes import to_json
from dfs.cli.common.invocation import JsonObject, echo_json

if TYPE_CHECKING:
    from dfs.client.kv import Entry

_OWN_FIELDS = ("type", "expires", "version")


def context_text(key: bytes, context: bytes) -> str:
    """The text form of a context."""
    from dfs.client.kv_contexts import to_text

    return to_text(key, context)


def print_write(entry: "Entry", *, as_json: bool) -> None:
    """Print the result of a put or a delete."""
    if as_json:
        echo_json(entry_json(entry))
        return
    if "acked" not in entry.info:  # a strict key, or a delete that found nothing
        click.echo(f"ok: version {entry.version}" if entry.version else "ok")
        return
    acked = entry.info.get("acked", ())
    hinted = entry.info.get("hinted", ())
    late = f", a hint for {count(len(hinted), 'node')}" if hinted else ""
    click.echo(f"ok: durable on {count(len(acked), 'node')}{late}")


def value_text(value: bytes) -> str:
    """Format a value in one line: text as it is, binary data by its size."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return f"({human_size(len(value))} of binary data)"
    return text if text.isprintable() else text.encode("unicode_escape").decode()


def key_text(key: bytes) -> str:
    """A key in one line, such that different keys look different."""
    text = key.decode(errors="backslashreplace")
    return text if text.isprintable() else text.encode("unicode_escape").decode()


def entry_json(entry: "Entry") -> JsonObject:
    """Key and values that are text as text, others as {"hex": ...}."""
    info = {name: value for name, value in entry.info.items() if name not in _OWN_FIELDS}
    return {
        "key": to_json(entry.key),
        "values": [to_json(value) for value in entry.values],
        "context": context_text(entry.key, entry.context),
        **({"type": entry.type, "expires": entry.expires} if entry.type else {}),
        **({"version": entry.version} if entry.version else {}),
        **({"info": info} if info else {}),
    }
