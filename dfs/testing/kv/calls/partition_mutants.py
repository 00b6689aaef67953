"""The mutants of the scenario `partitions`. Most restore a behaviour of release 0.4."""

from typing import Any

from dfs.metadata.kv import coordinator, horizon
from dfs.metadata.kv.keyspaces import counters
from dfs.metadata.kv.replica import KvReplica
from dfs.metadata.sync.handover import Handover
from dfs.metadata.sync.steps import Pause, Steps
from dfs.testing.simulator.wrapping import Wrapper


def _assumes_a_quorum(_real: Any, _handover: Handover, copies: Any) -> Steps[list[bool]]:
    yield Pause(0)
    return [True] * len(copies)


def _covers_everything(real: Any, purged: Any, _view: Any, now: int) -> Any:
    return real(purged, {}, now)


BROKEN: dict[str, tuple[str, Wrapper]] = {
    "no_handover": (
        "as in 0.4, old hints and the rows of a former replica are dropped",
        (Handover, "run", _assumes_a_quorum),
    ),
    "all_ghosts": (
        "as in 0.4, every old value that no replica knows counts as deleted",
        (horizon, "with_unrecorded", _covers_everything),
    ),
    "replicas_only": (
        "as in 0.4, a node that reaches no replica refuses a write",
        (coordinator, "_needs_any_one_node", lambda *_: False),
    ),
    "purged_reset": (
        "the tombstone of a counter is purged while a node that has its old total is away",
        (counters, "guards_reset", lambda *_: False),
    ),
    "no_horizon": (
        "a purge does not raise the horizon",
        (KvReplica, "_raise_horizon", lambda *_: None),
    ),
}
