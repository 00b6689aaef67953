"""Succession: whose place a client takes, and how whoever takes its own finds it.

Whoever starts something again after a crash would be kept waiting by what is left of it at the
volume's home, for 15 s.  If he knows that the process is dead, he names its sessions by their
nonces, and they end at once (`metadata/leader/README.md`).
"""

from collections.abc import Sequence
from typing import Any

LastCommit = tuple[
    Any, ...
]  # of the last commit in the journal: (no, seq, verdicts); (): not known


class SessionRecovery:
    """Takes the place of nobody, and leaves no trace; see `dfs.fuse.session_files` for one that does.

    `before` are the nonces of sessions that are over once the next one is opened, `last_commits` what
    is known then of each of them.
    """

    predecessors: tuple[bytes, ...] = ()
    last_commits: Sequence[LastCommit] = ()
    recovered = True  # False while this client may have open whatever those had, and cannot tell

    def before_open(self, nonce: bytes) -> None:
        """A session is about to be opened under this nonce."""

    def after_open(self, outcomes: Sequence[LastCommit]) -> None:
        """It is open."""
        self.predecessors, self.last_commits = (), outcomes
