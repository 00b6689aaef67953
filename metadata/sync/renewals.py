"""Switches to a new KV actor exactly once for each damaged table.

A damaged table may contain dots of this node that no peer has. Its rows can be neither read nor
written until the loss is accepted (`repair.py`), so the node switches just before that. It avoids
further switches, because every actor stays in version vectors forever. Later losses in the same
table need none: a table never changes, so all its dots are older than the new actor.

The row `nrenewed` holds (format, names of the damaged tables that have caused a switch).
"""

from collections.abc import Callable, Sequence

from dfs.base import codec
from dfs.errors import Corrupt
from dfs.metadata.digests import OrderedRows
from dfs.metadata.sync.steps import Steps, WriteLocal

ROW = b"nrenewed"
_FORMAT = 1
Loss = tuple[bytes, bytes, str]  # [first, last) of keys, and the damaged table


def renew_once(
    view: OrderedRows, losses: Sequence[Loss], renew: Callable[[], Steps[None]]
) -> Steps[bool]:
    """Run `renew` unless it has run for the tables of these losses, and return whether it ran.

    A loss without a table name always counts as new. Raises `Corrupt` for an unknown row format.
    """
    known: tuple[str, ...] = ()
    if (raw := view.get(ROW)) is not None:
        form, known = codec.unpack(raw)
        if form != _FORMAT:
            raise Corrupt(f"the list of renewed names has format {form}: upgrade dfs")
    tables = tuple(sorted({name for _, _, name in losses}))
    if all(name and name in known for name in tables):
        return False
    yield from renew()
    # Tables without losses are gone for good: their names are never used again.
    yield WriteLocal([(ROW, codec.pack((_FORMAT, tables)))])
    return True
