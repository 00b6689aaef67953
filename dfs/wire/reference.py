"""Describes RPC methods in Markdown, for docs/reference/rpc.md."""

import inspect
import textwrap
from typing import Annotated, Literal, NewType, get_args, get_origin

from dfs.wire.arguments import CallerRole
from dfs.wire.message_format import MessageFormat, UnnamedFormat, WireTuple, is_union
from dfs.wire.method import Method, Permission

INTRODUCTION = """\
# RPC methods

This page is generated from the declarations in `dfs/wire/methods`, which callers and servers use.

Requests and replies are tuples of `dfs.base.codec` values, and fields in brackets may be absent. A
method may only be extended by appending optional fields; a change of meaning needs a new name. A
node is identified by its number in the cluster map, and a volume by a 16-byte ID. Hashes are
32-byte BLAKE3 digests.

Each entry names the permitted senders: clients (mounts, commands and programs), operators or nodes.
It also says what a client needs if it runs as a restricted [user](../security.md). A caller may
send a repeatable request again while the outcome of the first is unknown."""
_WIDTH = 120
_SENDERS = {
    CallerRole.PROGRAM: "clients",
    CallerRole.OPERATOR: "operators",
    CallerRole.NODE: "nodes",
}


def heading(title: str, introduction: str) -> list[str]:
    """Return the lines that begin a section."""
    lines = ["", f"## {title}", ""]
    if introduction:
        lines += [*_wrap(introduction), ""]
    return lines


def entry[RequestT: WireTuple, ReplyT: WireTuple](method: Method[RequestT, ReplyT]) -> list[str]:
    """Return the lines about one method."""
    kinds = [f"from {_senders(method.senders)}"]
    kinds.append("repeatable" if method.repeatable else "not repeatable")
    if method.one_way:
        kinds.append("one-way")
    lines = [f"- `{method.name}{field_names(method.request)}`: {'; '.join(kinds)}."]
    for paragraph in method.about.splitlines():
        lines += _wrap(paragraph, "  ", "  ")
    details = []
    if method.payload:
        details.append(f"Payload: {method.payload}")
    if not method.one_way:
        payload = f" and {method.reply_payload}" if method.reply_payload else ""
        details.append(f"Reply: `{_typed_fields(method.reply)}`{payload}")
    if not isinstance(method.needs, Permission):
        details.append(inspect.getdoc(method.needs) or "The fields decide what a user needs.")
    elif CallerRole.PROGRAM in method.senders:
        details.append(f"A user needs {method.needs.value}.")
    for detail in details:
        lines += _wrap(detail, "  - ", "    ")
    return lines


def field_names[MessageT: WireTuple](message: MessageFormat[MessageT]) -> str:
    """List the fields of a message in tuple notation."""
    if isinstance(message, UnnamedFormat):
        return "(...)"
    names = [f"[{name}]" if name in message.defaults else name for name in message.hints]
    return f"({', '.join(names)})"


def _typed_fields[MessageT: WireTuple](message: MessageFormat[MessageT]) -> str:
    fields = []
    for name, hint in message.hints.items():
        field = f"{name}: {_type_name(hint)}"
        fields.append(f"[{field}]" if name in message.defaults else field)
    return f"({', '.join(fields)})"


def _type_name(hint: object) -> str:
    parts = get_args(hint)
    origin = get_origin(hint)
    if origin is Annotated:
        return _type_name(parts[0])
    if isinstance(hint, NewType):
        return _type_name(hint.__supertype__)
    # `typing` caches equal unions, so the order of their members depends on earlier imports.
    if origin is Literal:
        return " or ".join(sorted(map(repr, parts)))
    if is_union(hint):
        return " or ".join(sorted(map(_type_name, parts), key=lambda name: (name == "None", name)))
    if origin is tuple:
        return f"({', '.join(map(_type_name, parts))})"
    if isinstance(hint, type) and issubclass(hint, tuple):
        return _typed_fields(MessageFormat(hint))
    if hint is ...:
        return "..."
    if hint in (None, type(None)):
        return "None"
    name: str = getattr(hint, "__name__", str(hint))
    return f"{name}[{', '.join(map(_type_name, parts))}]" if parts else name


def _senders(senders: CallerRole) -> str:
    if CallerRole.ANYBODY in senders:
        words = "clients, operators and nodes"
    else:
        words = " and ".join(word for role, word in _SENDERS.items() if role in senders)
    return f"{words}, even without a credential" if CallerRole.STRANGER in senders else words


def _wrap(paragraph: str, first: str = "", others: str = "") -> list[str]:
    return textwrap.wrap(
        paragraph, _WIDTH, initial_indent=first, subsequent_indent=others, break_on_hyphens=False
    )
