"""The release number.  `dfs.system.git_commit` finds the commit."""

VERSION = "0.8.0"


def describe(version: str, commit: str | None) -> str:
    """A release number and a commit as commands print them: `0.4.0 (commit 0123456789ab)`."""
    return f"{version} (commit {commit[:12] if commit else 'unknown'})"


def release_name(release: str) -> str:
    """The release that a peer has given in its greeting, as messages print it."""
    return release or "0.2 or earlier"


def is_earlier(release: str, other: str) -> bool:
    """Whether one release precedes another. An empty one precedes all others."""
    return _numbers(release) < _numbers(other)


def _numbers(release: str) -> list[int]:
    return [int(part) for part in release.split(".") if part.isdecimal()]
