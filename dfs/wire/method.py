"""The declaration of an RPC method, from which callers, servers and the reference work.

`dfs.wire.methods` has the declarations, and `dfs.rpc.calls` sends and serves them. A method may
only be extended as `dfs.wire.message_format` describes; a change of meaning needs a new name.
"""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import Annotated, Any, get_args, get_origin

from dfs.wire.arguments import ArgumentType, CallerRole
from dfs.wire.message_format import MessageFormat, UnnamedFormat, WireTuple, is_union

ANYBODY = CallerRole.ANYBODY
PROGRAM = CallerRole.PROGRAM
OPERATOR = CallerRole.OPERATOR
NODE = CallerRole.NODE
STRANGER = CallerRole.STRANGER
FORMER = CallerRole.FORMER


class Permission(Enum):
    """What a restricted user needs for a request. The values appear in the reference.

    A grant for a volume concerns the request's field `volume`, or all of its `volumes`. A grant for
    a key concerns its field `key` or `prefix`.
    """

    NOTHING = "no grant"
    READ = "a grant for the volume"
    WRITE = "a write grant for the volume"
    HISTORY = "a grant for the volume's history"
    WRITE_ANYWHERE = "a write grant for any volume"
    READ_KEY = "a grant for the key"
    WRITE_KEY = "a write grant for the key"
    OPERATOR = "operator access"


class Method[RequestT: WireTuple, ReplyT: WireTuple]:
    """An RPC method: its name on the wire, its messages, and the rules for sending it."""

    def __init__(
        self,
        name: str,
        request: type[RequestT],
        reply: type[ReplyT],
        *,
        senders: CallerRole,
        needs: Permission | Callable[[RequestT], Permission] = Permission.OPERATOR,
        repeatable: bool,
        audit: Callable[[RequestT], Mapping[str, object] | None] | None = None,
        one_way: bool = False,
        timed: bool = False,
        payload: str = "",
        reply_payload: str = "",
        about: str = "",
    ) -> None:
        """Declare a method.

        - `senders` are the roles that may send it.
        - `needs` further restricts users. If it is a function, the reference shows its docstring.
        - `repeatable` says that a caller may send the same request again while the outcome of the
          first is unknown.
        - `audit` picks the fields for the audit log, or returns None to leave a request out.
        - `timed` gives it a latency histogram. Its handler must not reply at once.
        - `payload` and `reply_payload` describe the raw data after the fields.
        - `about` is the text for the reference, with one paragraph on each line.
        """
        self.name = name
        self.request = MessageFormat(request)
        self.reply = MessageFormat(reply)
        self.senders = senders
        self.needs = needs
        self.repeatable = repeatable
        self.audit = audit
        self.one_way = one_way
        self.timed = timed
        self.payload = payload
        self.reply_payload = reply_payload
        self.about = about

    def __repr__(self) -> str:
        return self.name

    def argument_types(self) -> dict[str, ArgumentType]:
        """Return the check of each field of the request; raises `TypeError` if one has none."""
        found = {}
        for field, hint in self.request.hints.items():
            # In `Count | None`, None only means that the sender has left the field out.
            sent = get_args(hint)[0] if is_union(hint) else hint
            notes = get_args(sent) if get_origin(sent) is Annotated else ()
            checks = [note for note in notes if isinstance(note, ArgumentType)]
            if not checks:
                raise TypeError(
                    f"the field `{field}` of {self.name} has no check: use a type of"
                    " `dfs.wire.fields`, or annotate it with an `ArgumentType`"
                )
            found[field] = checks[-1]
        return found


def by_name(name: str) -> Method[Any, Any]:
    """Return a method without a declaration, for a caller that has a name and a plain tuple."""
    method: Method[Any, Any] = Method(name, tuple, tuple, senders=ANYBODY, repeatable=True)
    method.request = UnnamedFormat()
    method.reply = UnnamedFormat()
    return method
