"""COMPAT(0.5): keeps data of format 6 from callers that would take it for corrupt.

The refusals are `InvalidArgument`, because only that class ends an older client's search at once.
It would take others for a loss, or for an outage that a hard mount waits out.
"""

from dfs.errors import InvalidArgument
from dfs.version import VERSION, release_name

_BEFORE_FORMAT_6 = ("0.3.", "0.4.", "0.5.")


def knows_format_6(release: str) -> bool:
    """Whether a peer that greets with this release reads format 6. Up to 0.2, peers name none."""
    return bool(release) and not release.startswith(_BEFORE_FORMAT_6)


def refusal_of_older_caller(what: str) -> InvalidArgument:
    """The error for a caller that cannot read `what`."""
    return InvalidArgument(f"{what} has the format of release 0.6: upgrade dfs on this client")


def refusal_to_open(what: str, release: str) -> InvalidArgument:
    """The error for a client of an older release that tries to open a session."""
    return refusal_of_older_caller(
        f"this client runs dfs {release_name(release)}, but the cluster runs dfs {VERSION}, and"
        f" {what}"
    )
