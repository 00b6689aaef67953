"""COMPAT(0.5): keeps data of format 6 from callers that would take it for corrupt."""

from dfs.errors import ConfigError

_BEFORE_FORMAT_6 = ("0.3.", "0.4.", "0.5.")


def knows_format_6(release: str) -> bool:
    """Whether a peer that greets with this release reads format 6. Up to 0.2, peers name none."""
    return bool(release) and not release.startswith(_BEFORE_FORMAT_6)


def refusal_of_older_caller(what: str) -> ConfigError:
    """The error for a caller that cannot read `what`. No release takes it for a loss of data."""
    return ConfigError(f"{what} has the format of release 0.6: upgrade dfs on this client")
