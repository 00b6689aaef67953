"""Compares a decoded value with the type that a message declares for it."""

from collections.abc import Mapping, Sequence
from typing import (
    Annotated,
    Any,
    Literal,
    NewType,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from dfs.volume.records.params import VolumeParams
from dfs.wire.message_format import is_union


def mismatches(value, hint, path=""):
    """Yield a line for each part of the value that does not have its declared type."""
    origin = get_origin(hint)
    parts = get_args(hint)
    if origin is Annotated:
        yield from mismatches(value, parts[0], path)
    elif isinstance(hint, NewType):
        yield from mismatches(value, hint.__supertype__, path)
    elif is_union(hint):
        yield from min((list(mismatches(value, part, path)) for part in parts), key=len)
    elif not _has_outer_type(value, hint):
        yield f"{path} is {value!r:.60}, not {hint}"
    elif is_typeddict(hint):
        hints = get_type_hints(hint)
        yield from (f"{path} lacks {key}" for key in hint.__required_keys__ - value.keys())
        if hint is not VolumeParams:  # It also has the labels of the volume.
            yield from (f"{path}.{key} is not declared" for key in value.keys() - hints.keys())
        for key in value.keys() & hints.keys():
            yield from mismatches(value[key], hints[key], f"{path}.{key}")
    elif origin in (dict, Mapping):
        for item in value.items():
            yield from mismatches(item, tuple[parts], path)
    elif origin is Sequence or (origin is tuple and ... in parts):
        for item in value:
            yield from mismatches(item, parts[0], f"{path}[]")
    elif origin is tuple:
        for position, (item, part) in enumerate(zip(value, parts, strict=True)):
            yield from mismatches(item, part, f"{path}[{position}]")
    elif hasattr(hint, "_fields"):
        for name, part in hint.__annotations__.items():
            yield from mismatches(getattr(value, name), part, f"{path}.{name}")


def _has_outer_type(value, hint):
    origin = get_origin(hint)
    parts = get_args(hint)
    if hint is Any:
        return True
    if hint is None:
        return value is None
    if origin is Literal:
        return value in parts
    if origin is tuple:
        return isinstance(value, tuple) and (... in parts or len(value) == len(parts))
    if is_typeddict(hint):
        return isinstance(value, dict)
    return isinstance(value, (float, int) if hint is float else origin or hint)
