"""COMPAT(0.5): keeps data of format 6 from callers that would take it for corrupt."""

from dfs.errors import InvalidArgument

_BEFORE_FORMAT_6 = ("0.3.", "0.4.", "0.5.")


def knows_format_6(release: str) -> bool:
    """Whether a peer that greets with this release reads format 6. Up to 0.2, peers name none."""
    return bool(release) and not release.startswith(_BEFORE_FORMAT_6)


def refusal_of_older_caller(what: str) -> InvalidArgument:
    """The error for a caller that cannot read `what`.

    Only this class ends an older client's search at once. It would take others for a loss, or for
    an outage that a hard mount waits out.
    """
    return InvalidArgument(f"{what} has the format of release 0.6: upgrade dfs on this client")
