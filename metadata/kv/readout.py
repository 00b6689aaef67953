"""What a get or a scan returns for a register.

Concurrent calls that wrote equal values are still a conflict, but the attempts of one call are one
value. Only the node can tell the two apart, by the receipts. Clients up to release 0.4 merge equal
values and expect one expiry for each of the rest. So the values keep that form, and `calls` lists
the conflict beside them.
"""

from typing import NamedTuple

from dfs.cluster.keyspaces import COUNTER, SIBLINGS
from dfs.metadata.kv import versions
from dfs.metadata.kv.keyspaces import counters, datatypes
from dfs.metadata.kv.versions import F_SIBLINGS, F_VECTOR, Register


class RegisterReadout(NamedTuple):
    """The result for one key. Expiries are microseconds since 1970, or 0.

    `calls` is empty unless several calls wrote the same value. It then has, for each call, the
    position of its value in `values`, and its expiry.
    """

    values: tuple[bytes, ...]
    context: bytes
    expires: tuple[int, ...]
    calls: tuple[tuple[int, int], ...]


def of_plain_key(register: Register) -> RegisterReadout:
    """The result for a key outside all keyspaces, which has no `expires`."""
    values = tuple([value for _, _, value in register[F_SIBLINGS]])
    context = versions.encode_context(register[F_VECTOR])
    calls = []
    if len(values) > 1:
        calls = [(values.index(value), 0) for _, _, value in versions.one_per_call(register)]
    has_equal_values = len(calls) > len({*calls})
    return RegisterReadout(values, context, (), tuple(calls) if has_equal_values else ())


def of_typed_key(kind: str, register: Register) -> RegisterReadout:
    """The result for a settled register of a keyspace with the type `kind`."""
    values, expires = datatypes.contents(kind, register)
    if kind == COUNTER:
        return RegisterReadout(values, counters.context_of(register), expires, ())
    context = versions.encode_context(register[F_VECTOR])
    calls = []
    if kind == SIBLINGS and len(register[F_SIBLINGS]) > len(values):
        calls = [(values.index(value), time) for value, time in datatypes.calls(register)]
    has_equal_values = len(calls) > len(values)
    return RegisterReadout(values, context, expires, tuple(calls) if has_equal_values else ())
