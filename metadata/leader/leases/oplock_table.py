"""The oplocks that a leader has granted in its term; see ../OPLOCKS.md. This module does no I/O."""

from collections.abc import Collection, Container, Iterable

from dfs.base.ids import SessionId

MAX_OPLOCKS = 16_384  # keys in the unreleased requests of one session


class _HolderOplocks:
    __slots__ = ("count", "requests")

    def __init__(self) -> None:
        self.requests: dict[int, Collection[bytes]] = {}  # keys by serial number
        self.count = 0


class OplockTable:
    """The owner of each key's oplock. A key is free when all requests for it are released."""

    def __init__(self, inherited: Iterable[SessionId]) -> None:
        """`inherited` are the sessions that may have oplocks from an earlier leader."""
        # Each with the last serial number that another leader may have granted, once it is known.
        self.unknown: dict[SessionId, int | None] = dict.fromkeys(inherited)
        self._owners: dict[bytes, tuple[SessionId, int]] = {}  # with the number of its requests
        self._holders: dict[SessionId, _HolderOplocks] = {}

    def owners(self, keys: Iterable[bytes]) -> set[SessionId]:
        """The sessions that have an oplock on any of the keys in this term."""
        return {self._owners[key][0] for key in keys if key in self._owners}

    def has_oplocks(self, sid: SessionId) -> bool:
        """Whether the session has an oplock of this term."""
        return sid in self._holders

    def grant(self, sid: SessionId, serial: int, keys: Collection[bytes]) -> bool:
        """Give keys that no other session owns to `sid`; False if it has too many."""
        holder = self._holders.get(sid) or _HolderOplocks()
        if serial in holder.requests:
            return holder.requests[serial] == keys
        if not keys or holder.count + len(keys) > MAX_OPLOCKS:
            return False
        self._holders[sid] = holder
        holder.requests[serial] = keys
        holder.count += len(keys)
        for key in keys:
            self._owners[key] = sid, self._owners.get(key, (sid, 0))[1] + 1
        return True

    def note_answer(self, sid: SessionId, serial: int) -> None:
        """Record the session's last serial number when it answered a ticket of this term."""
        if self.unknown.get(sid, 0) is None:
            self.unknown[sid] = serial

    def release(self, sid: SessionId, upto: int, kept: Collection[int]) -> None:
        """End the session's requests up to the serial number `upto`, except those in `kept`."""
        last = self.unknown.get(sid)
        if last is not None and last <= upto and all(serial > last for serial in kept):
            del self.unknown[sid]
        if (holder := self._holders.get(sid)) is not None:
            self._end(sid, [n for n in holder.requests if n <= upto and n not in kept])

    def retain(self, sharers: Container[SessionId]) -> None:
        """Forget the sessions that hold no shared lease any more."""
        self.unknown = {sid: last for sid, last in self.unknown.items() if sid in sharers}
        for sid in [sid for sid in self._holders if sid not in sharers]:
            self._end(sid, [*self._holders[sid].requests])

    def _end(self, sid: SessionId, serials: Iterable[int]) -> None:
        holder = self._holders[sid]
        for serial in serials:
            for key in holder.requests.pop(serial):
                holder.count -= 1
                if (count := self._owners.pop(key)[1]) > 1:
                    self._owners[key] = sid, count - 1
        if not holder.requests:
            del self._holders[sid]
