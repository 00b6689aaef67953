"""The part of a daemon's status that a restricted user may see."""

from dfs.auth.grants import Grants
from dfs.wire.reports.node_status import NodeSpace

_USER_STATUS_FIELDS = frozenset(
    [
        "role",
        "number",
        "name",
        "map_epoch",
        "forks",
        "version",
        "commit",
        "time_ns",
        "used",
        "program_bytes",  # a sum over all clients, which the user's `dfs send` needs to yield
        "reclaimable",
        "gives_back",
        "searched",
        "freed_in",
        "disk_total",
        "disk_free",
        "disk_room",
        "disk_level",
        "journals_full",
        "lenient",
    ]
)


def status_for[StatusT: NodeSpace](grants: Grants | None, status: StatusT) -> StatusT:
    """Filter a daemon's status: a user sees disk usage, but no errors or names of other clients.

    `grants` is None for an unrestricted caller.
    """
    if grants is None:
        return status
    visible = ((key, value) for key, value in status.items() if key in _USER_STATUS_FIELDS)
    return dict(visible)  # type: ignore[return-value]  # Every key of a status is optional.
