"""The release number.  `dfs.system.git_commit` finds the commit."""

VERSION = "0.7.0"


def describe(version: str, commit: str | None) -> str:
    """A release number and a commit as commands print them: `0.4.0 (commit 0123456789ab)`."""
    return f"{version} (commit {commit[:12] if commit else 'unknown'})"
