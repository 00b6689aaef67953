"""Keeps a program's labels apart from the parameters that a volume's leader maintains.

Both share one map, and releases have added parameters under names that a label may already have.
The registry keeps such a label, but the journal of a new volume does not get it.  In an older
journal, the form of the value tells the two apart.
"""

from collections.abc import Callable, Mapping

from dfs.volume.records.params import VolumeParams, as_volume_params

HasForm = Callable[[object], bool]


def _of_type(kind: type) -> HasForm:
    return lambda value: type(value) is kind


def _tuple_of(kind: type) -> HasForm:
    return lambda value: isinstance(value, tuple) and all(type(item) is kind for item in value)


def _saved(*kinds: type) -> HasForm:
    """The number of the checkpoint entry that has saved the value, followed by these fields."""
    wanted = (int, *kinds)

    def has_form(value: object) -> bool:
        if not isinstance(value, tuple) or len(value) != len(wanted):
            return False
        return all(map(isinstance, value, wanted))

    return has_form


# `format_6` is absent, because dfs also sets it when it creates a volume.
LEADER_PARAMS: Mapping[str, HasForm] = {
    "round": _of_type(int),
    "timeline": _of_type(int),
    "watched": _of_type(bool),
    "exclusive_client": _of_type(bytes),
    "evicted": _tuple_of(tuple),
    "fenced_hosts": _tuple_of(tuple),
    "leases": _saved(int, tuple),
    "absences": _saved(tuple, tuple, tuple),
    "writers_checked": _saved(int),
    "writers_known_after": _of_type(int),
    "ended_exclusive": _saved(tuple),
    "spent_nonces": _tuple_of(bytes),
    "final_commits": _tuple_of(tuple),
}


def without_clashing_labels(params: Mapping[str, object]) -> VolumeParams:
    """COMPAT(0.6): copy a journal's parameters, except for labels with a name of the leader's."""
    kept = dict(params)
    for key, has_form in LEADER_PARAMS.items():
        if key in kept and not has_form(kept[key]):
            del kept[key]
    return as_volume_params(kept)
