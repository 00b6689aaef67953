"""Finding out how much of what a lost session sent has reached the journal."""

from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.session import Session
from dfs.volume import entries


async def last_commit_of(
    sid: int, since: int, session: Session, router: VolumeRouter
) -> int | None:
    """Return the number of the last commit of session `sid` after entry `since`, or 0 for none.

    That session must have been closed before `session` was opened. Returns None if the leader has
    dropped the entries that would tell. Raises `DfsError`.
    """
    last: int | None = 0
    while True:
        args = (session.volume, session.sid, since, 0.0)
        newest, received, reset, *_ = await router.ask_any(
            "vol.watch", args, timeout=ATTEMPT_TIMEOUT
        )
        if reset is not None:
            last, since = None, reset[0]
        for seq, data in received:
            entry, since = entries.decode(data), seq
            if entry.kind == entries.DATA:
                last = max((no for by, no, *_ in entry.body[0] if by == sid), default=last)
            elif sid in entries.closed(entry):
                return last
        if since >= newest:
            return last
