"""Judges one key by what its users called and saw. It knows nothing of dots, nodes or attempts.

Every put has a value of its own. A write with a context has seen the values of the read that the
context came from, and those that its client has put since. A write without a context replaces what
the key holds at some moment of the call.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from dfs.testing.kv.oracle import KvViolation

Values = frozenset[bytes]


class SeenValues(NamedTuple):
    """The values that a write may remove, and those that it must remove if a quorum accepts it."""

    may: Values = frozenset()
    must: Values = frozenset()


@dataclass(slots=True, eq=False)
class WriteCall:
    """One put or delete."""

    value: bytes | None
    may: Values | None  # None while a call without a context is running
    must: Values


class KeyCallOracle:
    """The calls for one key. A *strict* call is one at the level `quorum` or `all`."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._puts: dict[bytes, WriteCall] = {}
        self._deletes: list[WriteCall] = []
        self._stored: Values = frozenset()  # acknowledged or returned by a strict call
        self._removed: Values = frozenset()

    def begin_write(self, value: bytes | None, seen: SeenValues | None) -> WriteCall:
        """Record the start of a write; `seen` is None if it has no context."""
        call = WriteCall(value, None, self._stored) if seen is None else WriteCall(value, *seen)
        if value is None:
            self._deletes.append(call)
        else:
            self._puts[value] = call
        return call

    def end_write(self, call: WriteCall, *, by_quorum: bool) -> SeenValues:
        """Record that a write has returned or failed. Return what its new context stands for."""
        if call.may is None:
            call.may = frozenset(self._puts)
        own = frozenset(() if call.value is None else (call.value,))
        if not by_quorum:
            return SeenValues(call.may | own)
        self._stored |= own
        self._removed |= call.must
        return SeenValues(call.may | own, own)

    def begin_read(self) -> tuple[Values, Values]:
        """Return the values that are known to have been stored, and to have been removed."""
        return self._stored, self._removed

    def end_strict_read(self, before: tuple[Values, Values], values: Values) -> None:
        """Check the result of a strict read; raises `KvViolation`."""
        stored, removed = before
        self._refuse(values - self._puts.keys(), "K1", "has values that no call wrote")
        self._refuse(stored - self._explained(values), "K2", "lost values that no writer had seen")
        self._refuse(values & removed, "K3", "has values again that were removed")
        self._stored |= values
        self._removed |= stored - values

    def _explained(self, values: Values) -> set[bytes]:
        """The values from which a chain of writes leads to one of `values`, or to a delete."""
        found = set(values)
        calls = [*self._deletes, *(self._puts[value] for value in values)]
        for call in calls:
            new = (self._puts.keys() if call.may is None else call.may) - found
            found |= new
            calls += [self._puts[value] for value in new]
        return found

    def _refuse(self, values: Iterable[bytes], rule: str, text: str) -> None:
        if wrong := sorted(values):
            raise KvViolation(f"{rule}: {self._key!r} {text}: {wrong}")
