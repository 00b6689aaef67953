"""The effects that the background protocols (anti-entropy, hints, purging) yield.

Each protocol is a generator. It yields an effect and receives the result, or has the error thrown
in. The node executes effects with real calls and a real store, and the simulator with injected
faults. Local reads are synchronous and need no effect. Nothing else runs between two yields, but
anything may change across one.
"""

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Any

from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method

type Steps[T] = Generator[object, Any, T]  # Each kind of effect has its own type of result.
Ops = Sequence[tuple[bytes, bytes | None]]

Item = tuple[bytes, bytes]  # row key, value


@dataclass(frozen=True, slots=True)
class Call[RequestT: WireTuple, ReplyT: WireTuple]:
    """Call a node and return its reply. `epoch` is that of the map on which the call is based."""

    node: int
    method: Method[RequestT, ReplyT]
    request: RequestT
    epoch: int


def ask[RequestT: WireTuple, ReplyT: WireTuple](
    node: int, method: Method[RequestT, ReplyT], request: RequestT, epoch: int
) -> Steps[ReplyT]:
    """Yield a `Call`. Unlike a plain `yield`, this gives the reply its type."""
    reply: ReplyT = yield Call(node, method, request, epoch)
    return reply


@dataclass(frozen=True, slots=True)
class ReadRows:
    """Return a replica's durable registers, in this order, with b"" for an absent one.

    The replica may be this node. It refuses an old `epoch` and a waiting partition.
    """

    node: int
    rows: Sequence[bytes]
    epoch: int


@dataclass(frozen=True, slots=True)
class Merge:
    """Durably merge rows from a peer into a table and its digests; return how many were taken.

    Registers are merged, and blobs are verified and added. Without items, it is a barrier that
    makes everything durable that reads can see.
    """

    table: int
    items: Sequence[Item]


@dataclass(frozen=True, slots=True)
class Purge:
    """Durably remove the registers in `items`, given as (row, value digest), that still match.

    Only tombstones are removed, unless `ghosts` is set. The result says for each row whether it is
    now absent.
    """

    items: Sequence[tuple[bytes, bytes]]
    ghosts: bool = False


@dataclass(frozen=True, slots=True)
class ReplaceRows:
    """Durably replace registers that have not changed; see `pull.py` and `handover.py`.

    An item is (row, digest of the old value, new register or b"" to delete). The result says for
    each row whether it matched and was replaced.
    """

    items: Sequence[tuple[bytes, bytes, bytes]]


@dataclass(frozen=True, slots=True)
class CorrectDigests:
    """Durably add {bucket: difference} to a partition's digests, in order with its writes.

    With None, it makes lost sums readable instead; see `PartitionDigests.replace_lost`.
    """

    table: int
    partition: int
    errors: dict[int, int] | None


@dataclass(frozen=True, slots=True)
class WriteLocal:
    """Durably write rows of the node's own state, such as hints, which have no digests.

    If the operations depend on shared state, pass a function; it is called just before the write.
    """

    ops: Ops | Callable[[], Ops]


@dataclass(frozen=True, slots=True)
class AcceptLoss:
    """Durably let the lost rows in [first, last) read as absent or older: `Store.accept_losses`."""

    first: bytes
    last: bytes


@dataclass(frozen=True, slots=True)
class Pause:
    """Yield to other work after moving `size` bytes, with `backlog` bytes remaining."""

    size: int
    backlog: int = 0


def drain[T](steps: Steps[T]) -> T:
    """Run a protocol that yields no effects. Raises `RuntimeError` if it yields one."""
    try:
        effect = next(steps)
    except StopIteration as e:
        result: T = e.value
        return result
    raise RuntimeError(f"a protocol that should only read asks for {effect!r}")
