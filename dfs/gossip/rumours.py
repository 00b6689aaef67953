"""The queue of updates that a member still has to spread.

Each member sends an update a bounded number of times. That reaches all members with high
probability, and leaves an idle cluster quiet. The least-sent updates go first, and among them the
newest, so that news is not stuck behind a flood (as in memberlist's `TransmitLimitedQueue`).
"""

_OVERHEAD = 3  # bytes that a bytes value in a message costs besides its own


class Rumours:
    """At most one queued update per member; a newer update replaces the older one."""

    __slots__ = ("_by_sends", "_where")

    def __init__(self) -> None:
        self._by_sends: list[dict[int, bytes]] = [{}]  # by number of sends: member -> update
        self._where: dict[int, int] = {}  # member -> index into _by_sends

    def __len__(self) -> int:
        return len(self._where)

    def add(self, key: int, raw: bytes) -> None:
        """Queue an update about a member."""
        self.discard(key)
        self._by_sends[0][key] = raw
        self._where[key] = 0

    def discard(self, key: int) -> None:
        """Drop the queued update about a member."""
        at = self._where.pop(key, None)
        if at is not None:
            del self._by_sends[at][key]

    def take(self, room: int, limit: int, avoid: int = -1) -> list[bytes]:
        """Return up to `room` bytes of updates for one message; each is sent at most `limit` times.

        Updates about `avoid`, the message's recipient, are skipped.
        """
        by_sends = self._by_sends
        where = self._where
        if not where:
            return []
        while len(by_sends) < limit:
            by_sends.append({})
        moves: list[tuple[int, int]] = []
        taken: list[bytes] = []
        for at, rumours in enumerate(by_sends):
            if not rumours:
                continue
            for key in reversed(rumours):
                if key == avoid:
                    continue
                raw = rumours[key]
                room -= len(raw) + _OVERHEAD
                if room < 0:
                    break
                taken.append(raw)
                moves.append((at, key))
            if room < 0:
                break
        # oldest first, so that the order within a level stays the order of arrival
        for at, key in reversed(moves):
            raw = by_sends[at].pop(key)
            if at + 1 < limit:
                by_sends[at + 1][key] = raw
                where[key] = at + 1
            else:
                del where[key]
        return taken
