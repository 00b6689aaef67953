"""Temporarily wraps functions of the product, which is how mutants break a rule."""

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from unittest import mock

# A class or module, the name of its function, and a replacement that gets the original first.
Wrapper = tuple[object, str, Callable[..., object]]


def _bind(function: Callable[..., object], real: Any) -> Callable[..., Any]:
    return functools.wraps(real)(lambda *args, **options: function(real, *args, **options))


@contextlib.contextmanager
def wrapped(wrappers: Iterable[Wrapper]) -> Iterator[None]:
    """Apply the wrappers inside the block."""
    with contextlib.ExitStack() as stack:
        for owner, name, function in wrappers:
            replacement = _bind(function, getattr(owner, name))
            stack.enter_context(mock.patch.object(owner, name, replacement))
        yield
