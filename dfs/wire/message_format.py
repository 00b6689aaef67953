"""The conversion between a named request or reply and the plain tuple on the wire.

A message is a `NamedTuple`, which packs to the same bytes as a plain tuple. A later release may
append fields, so the two ends can disagree about the length:

| Declaration | The sender | A shorter message gives |
|---|---|---|
| `x: int` | always sends it | an error |
| `x: int = 0` | always sends it | the default |
| `x: int \\| None = None` | leaves it out while it and all later fields are None | None |
| `x: Annotated[int \\| None, ALWAYS_SENT] = None` | always sends it | None |

A caller drops the fields of a reply that it does not know. A server refuses a longer request,
because it cannot know what the rest means. So a new field of a request has the third form. A
caller that sets such a field must set all earlier ones too, or the server refuses their None.

A field can itself be a named tuple, a tuple of those, or either of them or None or `()`. The
receiver gets the names there too, at the cost of a Python call for each value. The sender leaves
out no fields of such a part.
"""

from collections.abc import Callable
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from dfs.errors import RemoteProtocolError

WireTuple = tuple[object, ...]

ALWAYS_SENT = "always sent"
NO_FIELDS: type[tuple[()]] = tuple  # the type of the message `()`

_new_tuple = tuple.__new__


class MessageFormat[MessageT: WireTuple]:
    """The fields of one type of message."""

    def __init__(self, kind: type[MessageT]) -> None:
        self.kind = kind
        self.hints: dict[str, object] = getattr(kind, "__annotations__", {})
        self.defaults: dict[str, object] = getattr(kind, "_field_defaults", {})
        self.length = len(self.hints)
        self.required = self.length - len(self.defaults)
        self._padding = tuple(self.defaults.values())
        self._always_sent = self.length
        for name, default in reversed(self.defaults.items()):
            if default is not None or ALWAYS_SENT in get_args(self.hints[name]):
                break
            self._always_sent -= 1
        self.may_shorten = self._always_sent < self.length
        decoders = enumerate(map(_part_decoder, self.hints.values()))
        self._parts = [(position, decode) for position, decode in decoders if decode]

    def encode(self, message: MessageT) -> WireTuple:
        """Return the fields to send."""
        end = len(message)
        while end > self._always_sent and message[end - 1] is None:
            end -= 1
        return message[:end]

    def decode(self, fields: object) -> MessageT:
        """Name the received fields, without checking their types.

        Raises `RemoteProtocolError` if a required field is missing.
        """
        if not isinstance(fields, tuple) or len(fields) < self.required:
            raise RemoteProtocolError(
                f"a peer sent {fields!r:.80} instead of ({', '.join(self.hints)}): check that it"
                " runs a supported release"
            )
        if len(fields) != self.length:
            fields = (fields + self._padding[len(fields) - self.required :])[: self.length]
        if not self._parts:
            return _new_tuple(self.kind, fields)
        values = list(fields)
        for position, decode in self._parts:
            values[position] = decode(values[position])
        return _new_tuple(self.kind, values)


class UnnamedFormat(MessageFormat[Any]):
    """The format of a call by name, whose plain tuples pass unchanged."""

    def __init__(self) -> None:
        super().__init__(tuple)

    def encode(self, message: WireTuple) -> WireTuple:
        """Return the message."""
        return message

    def decode(self, fields: object) -> object:
        """Return the fields."""
        return fields


def is_union(hint: object) -> bool:
    """Whether a type hint has the form `A | B`."""
    return get_origin(hint) in (Union, UnionType)


def _part_decoder(hint: object) -> Callable[[Any], object] | None:
    """Return the function that names the parts of a field, or None if they have no names."""
    if isinstance(hint, type):
        is_named = issubclass(hint, tuple) and hasattr(hint, "_fields")
        return MessageFormat(hint).decode if is_named else None
    decoders = [decoder for decoder in map(_part_decoder, get_args(hint)) if decoder]
    if not decoders:
        return None
    decode, *others = decoders
    if get_origin(hint) is Annotated:
        return decode
    if is_union(hint) and not others:
        return lambda value: decode(value) if value and isinstance(value, tuple) else value
    if get_origin(hint) is tuple and ... in get_args(hint):
        return lambda values: tuple(map(decode, values))
    raise TypeError(f"a receiver cannot restore the named tuples in {hint}: use plain ones")
