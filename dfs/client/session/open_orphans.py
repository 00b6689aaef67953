"""What other sessions have open of files without a name, asked of the volume's home."""

from typing import NamedTuple

from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.errors import DfsError, UnknownMethod


class OpenOrphans(NamedTuple):
    """An answer of `vol.held`."""

    caught_up: bool  # whether all have read as far as was asked; else the rest says nothing
    all_writers_report: bool  # whether everybody who writes tells what he has open
    inos: frozenset[int]  # files that somebody has open; 0 for any

    def allows_deleting(self, ino: int) -> bool:
        """Whether nobody has a file open that is without a name since before the question."""
        return self.caught_up and ino not in self.inos and 0 not in self.inos


async def query_open_orphans(standing: SessionState, seq: int) -> OpenOrphans | None:
    """See `Session.query_open_orphans`."""
    homes, give_up = standing.router, standing.clock.monotonic() + standing.deadline
    attempt = 0
    while True:
        try:
            request = (standing.volume, standing.sid, seq)
            read, told, inos, _ = await homes.ask("vol.held", request, timeout=ATTEMPT_TIMEOUT)
        except UnknownMethod:
            return None
        except DfsError as e:
            standing.check()
            if standing.clock.monotonic() > give_up:
                raise homes.no_quorum(standing.deadline, e) from e
            attempt += 1
            await homes.back_off(attempt)
        else:
            return OpenOrphans(read, told, frozenset(inos))
