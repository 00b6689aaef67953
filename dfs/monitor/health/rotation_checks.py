"""The health check of credential rotations that have begun and are not finished."""

from collections.abc import Iterator

from dfs.monitor.observation import ClusterObservation, Finding
from dfs.monitor.report import Advice

_USER = "user/"  # begins a subject, because a user may be called "cluster"


def check_rotations(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield a finding while an old credential is valid beside its successor."""
    if (valid := len(seen.map.operators)) > 1:
        yield "ROTATION_UNFINISHED", "cluster", f"{valid} operator credentials are valid"
    for name in seen.rotating_users:
        yield "ROTATION_UNFINISHED", _USER + name, "the old and the new credential are valid"


def finish_rotation_advice(subject: str) -> Advice:
    """Return the command for a subject of `check_rotations`."""
    if subject.startswith(_USER):
        finish = "dfs", "user", "finish", subject.removeprefix(_USER)
        when = "the user has the new credential and new access keys"
        return Advice("finish-rotation", subject, finish, when=when)
    argv = "dfs", "cluster", "credential", "finish", "FILE"
    return Advice("finish-rotation", subject, argv, when="the clients have the new credential FILE")
