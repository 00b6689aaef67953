"""Keeps a program's labels apart from the parameters of dfs that have the same name.

Both share one map, and releases have added parameters under names that a label may already have.
No genesis entry has a parameter of the leader.  Elsewhere, the form of a value tells them apart.
"""

from collections.abc import Callable, Mapping

from dfs.volume.records.params import VolumeParams, as_volume_params

HasForm = Callable[[object], bool]


def _of_type(kind: type) -> HasForm:
    return lambda value: isinstance(value, kind)


def _fields(*kinds: type) -> HasForm:
    def has_form(value: object) -> bool:
        if not isinstance(value, tuple) or len(value) != len(kinds):
            return False
        return all(map(isinstance, value, kinds, strict=True))

    return has_form


def _tuple_of(has_form: HasForm) -> HasForm:
    return lambda value: isinstance(value, tuple) and all(map(has_form, value))


def _is_number(value: object) -> bool:
    return type(value) is int and value >= 0


def _is_links(value: object) -> bool:
    return value is None or (isinstance(value, dict) and "volume" in value)


# `format_6` is absent, because dfs also sets it when it creates a volume.
LEADER_PARAMS: Mapping[str, HasForm] = {
    "round": _is_number,
    "timeline": _is_number,
    "watched": _of_type(bool),
    "exclusive_client": _of_type(bytes),
    "evicted": _tuple_of(_fields(bytes, tuple)),
    "fenced_hosts": _tuple_of(_fields(str, int, int, tuple)),
    "leases": _fields(int, int, tuple),
    "absences": _fields(int, tuple, tuple, tuple),
    "writers_checked": _fields(int, int),
    "writers_known_after": _is_number,
    "ended_exclusive": _fields(int, tuple),
    "spent_nonces": _tuple_of(_of_type(bytes)),
    "final_commits": _tuple_of(_fields(bytes, tuple)),
}
# A new volume cannot get a label with one of these names, but early releases stored any value.
_RESERVED_PARAMS: Mapping[str, HasForm] = {
    "secret": _of_type(bytes),
    "geo": _is_links,
    "received": _of_type(dict),
    "csi": _of_type(dict),
}


def registry_params(stored: Mapping[str, object]) -> VolumeParams:
    """The parameters of a registry entry, without labels that have a reserved name."""
    return _without_other_forms(stored, _RESERVED_PARAMS)


def genesis_params(stored: Mapping[str, object]) -> VolumeParams:
    """The parameters with which a leader begins."""
    return registry_params({key: stored[key] for key in stored if key not in LEADER_PARAMS})


def checkpoint_params(stored: Mapping[str, object]) -> VolumeParams:
    """COMPAT(0.6): the parameters of a checkpoint, in which its leader repeats all labels."""
    return _without_other_forms(registry_params(stored), LEADER_PARAMS)


def _without_other_forms(
    stored: Mapping[str, object], forms: Mapping[str, HasForm]
) -> VolumeParams:
    kept = dict(stored)
    for key, has_form in forms.items():
        if key in kept and not has_form(kept[key]):
            del kept[key]
    return as_volume_params(kept)
