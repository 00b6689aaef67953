"""Declarative types for the arguments of RPC methods, used for validation and documentation.

The server validates the arguments before it calls a handler. The handler checks whatever depends on
the node's state or on the content of a large argument.
"""

from collections.abc import Callable
from enum import Flag, auto
from typing import Any, NamedTuple

from dfs.errors import InvalidArgument
from dfs.wire.message_format import WireTuple

Test = Callable[[Any], bool]


class CallerRole(Flag):
    """The roles in which a peer can send requests."""

    PROGRAM = auto()  # uses volumes and keys: mounts, commands, programs
    OPERATOR = auto()  # changes the cluster itself
    NODE = auto()  # a member of the cluster
    STRANGER = auto()  # on another machine, and without a credential
    FORMER = auto()  # has a revoked credential, and may only learn of that
    ANYBODY = PROGRAM | OPERATOR | NODE


class ArgumentType(NamedTuple):
    """The description of an argument's type, and the test for it."""

    words: str
    test: Test
    least: int | None = None  # if set, `test` accepts exactly the integers from this one on


def number(least: int = 0) -> ArgumentType:
    """A whole number."""
    words = "a whole number" if least < 0 else f"a whole number from {least}"
    return ArgumentType(words, lambda v: v.__class__ is int and v >= least, least)


def text(most: int = 1 << 16) -> ArgumentType:
    """A string of up to `most` characters."""
    return ArgumentType(
        f"text of up to {most} characters", lambda v: v.__class__ is str and len(v) <= most
    )


def blob(size: int) -> ArgumentType:
    """Exactly so many bytes."""
    return ArgumentType(f"{size} bytes", lambda v: v.__class__ is bytes and len(v) == size)


def one_of(*values: str) -> ArgumentType:
    """One of a few words."""
    shown = " or ".join(f'"{value}"' for value in values)
    return ArgumentType(shown, lambda v: v.__class__ is str and v in values)


def many(what: str, of: ArgumentType | None = None) -> ArgumentType:
    """A tuple; its items are tested if `of` says what they are."""
    if of is None:
        return ArgumentType(f"a tuple of {what}", lambda v: v.__class__ is tuple)
    test = of.test
    return ArgumentType(f"a tuple of {what}", lambda v: v.__class__ is tuple and all(map(test, v)))


def counts(*sizes: int) -> ArgumentType:
    """A tuple of integers that are not negative, with one of these lengths."""
    test = many("integers", number()).test
    words = f"a tuple of {' or '.join(map(str, sizes))} integers"
    return ArgumentType(words, lambda v: test(v) and len(v) in sizes)


def or_none(kind: ArgumentType) -> ArgumentType:
    """A value of this type, or None."""
    test = kind.test
    return ArgumentType(f"{kind.words}, or None", lambda v: v is None or test(v))


BYTES = ArgumentType("bytes", lambda v: v.__class__ is bytes)
FLAG = ArgumentType("True or False", lambda v: v.__class__ is bool)
OPTIONS = ArgumentType("a map of options", lambda v: v.__class__ is dict)
SECONDS = ArgumentType("seconds", lambda v: v.__class__ in (float, int) and v >= 0)


class RpcMethod(NamedTuple):
    """The signature of one RPC method; the arguments after the first `needed` are optional."""

    senders: CallerRole
    takes: tuple[tuple[str, ArgumentType], ...]
    gives: str  # the result, in tuple notation; "" for a one-way message
    about: str = ""
    needed: int = -1  # arguments that must be there; -1: all
    data: str = ""  # describes the raw data after the arguments


def checker(name: str, method: RpcMethod) -> Callable[[WireTuple], None]:
    """A function that raises `InvalidArgument` for arguments that the method does not take."""
    tests = tuple((kind.least, kind.test) for _, kind in method.takes)
    most = len(tests)
    least = most if method.needed < 0 else method.needed

    def check(args: WireTuple) -> None:
        if not least <= len(args) <= most:
            raise InvalidArgument(_wrong(name, method, args))
        for index, value in enumerate(args):
            lowest, test = tests[index]
            # Most arguments are integers, which need no call.
            if not (test(value) if lowest is None else type(value) is int and value >= lowest):
                raise InvalidArgument(_wrong(name, method, args))

    return check


def _wrong(name: str, method: RpcMethod, args: WireTuple) -> str:
    names = ", ".join(field for field, _ in method.takes)
    for (field, kind), value in zip(method.takes, args, strict=False):
        if not kind.test(value):
            return f"{name}({names}): {field} must be {kind.words}, not {value!r:.60}"
    if len(args) > len(method.takes):
        return f"{name}({names}) got {len(args)} arguments; is the caller of a newer version?"
    return f"{name}({names}) is missing {method.takes[len(args)][0]}"
