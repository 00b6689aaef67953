"""Requests for oplocks, and reads in shared directories; see `metadata/leader/OPLOCKS.md`.

A call collects the inodes that it has *confirmed* (`dfs.client.lookups`). This module adds the
negated number of each file or shared directory whose oplocks it has had flushed.
"""

from collections.abc import Awaitable, Collection, Iterable, Sequence
from functools import partial
from math import inf

from dfs.base.ids import Ino
from dfs.client.session.leases.own_oplocks import OplockGrant
from dfs.client.session.leases.subtree_leases import UNSUPPORTED, SubtreeLeases
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.client.session.watcher import HOLDER_WAIT, Watcher
from dfs.errors import UnknownMethod
from dfs.volume.grants.leases import LeaseNeed
from dfs.volume.grants.sharing import EVERYTHING, MAX_KEYS, covering_directory, footprint
from dfs.volume.items import ENTRY, entry_key, inode_key, split_key, suffix_u64
from dfs.volume.trees.tree import Missing
from dfs.wire.methods import watch_rpc

# An operation that collects oplocks keeps them for this many round trips, within these seconds.
KEEP_TRIPS, KEEP_MIN, KEEP_MAX = 4, 0.05, 0.5
MAX_FLUSHED = 4096  # inodes whose last flush is remembered
MAX_PROBED = 4096  # names that are remembered as acquired but not created


class OplockClient:
    """Sends `vol.claim`. The methods without `async` raise `Missing`, unless they say otherwise."""

    def __init__(self, state: SessionState, subtrees: SubtreeLeases, watcher: Watcher) -> None:
        self.granted = 0  # requests so far
        self.waiting = 0  # requests in flight
        self._state = state
        self._lease_table = state.lease_table
        self._own = state.oplocks
        self._subtrees = subtrees
        self._watcher = watcher
        self._now = state.clock.monotonic
        self._flushed: dict[Ino, float] = {}  # as in `LeaseGuard`, for files and directories
        self._next_stop: dict[Ino, Ino] = {}  # where a directory's files move under the same name
        self._probed: set[bytes] = set()  # names that a lookup has acquired, and nothing has used

    # ------------------------------------------------------------------ own oplocks

    def directory_of(self, ino: Ino) -> Ino:
        """The inode itself if it is shared, or else the shared directory that covers it, or 0."""
        if ino in self._lease_table.shared:
            return ino
        return (
            self._lease_table.shared
            and covering_directory(self._lease_table, self._state.view, ino)
        ) or 0

    def is_shared(self, directory: Ino) -> bool:
        """Whether any session has a shared lease on the directory. Raises nothing."""
        return directory in self._lease_table.shared

    def is_holder(self, directory: Ino) -> bool:
        """Whether this session is one of them. Raises nothing."""
        return self._state.sid in self._lease_table.shared.get(directory, ())

    def stop_sharing(self, seconds: float) -> None:
        """See `SubtreeLeases.stop_sharing`."""
        self._subtrees.stop_sharing(seconds)

    def pending_sums(self, ino: Ino) -> tuple[int, int] | None:
        """This session's (entries, time) for a directory, which the view lacks. Raises nothing."""
        if ino not in self._lease_table.shared:
            return None
        pending = self._state.pending
        key = inode_key(ino)
        sums = [charge for at, charge in pending.sums_after(pending.last_journaled) if at == key]
        return (sum([charge[1] for charge in sums]), sums[-1][2]) if sums else None

    def is_foreign(self, ino: Ino, *, oplocks: bool) -> bool:
        """Whether a change of the inode needs a shared lease, or `oplocks`, that are not held."""
        if oplocks and self.holds_file(ino):
            return False
        if not (directory := self.directory_of(ino)):
            return False
        return (oplocks and directory != ino) or not self.is_holder(directory)

    def holds_file(self, ino: Ino) -> bool:
        """Whether an oplock lets this session read and change a file locally. Raises nothing."""
        return self._own.holds((inode_key(ino),), self._now()) and self.may_acquire(ino)

    def may_acquire(self, ino: Ino) -> bool:
        """Whether an oplock is all that a local change of a file needs. Raises nothing."""
        if ino in self._lease_table.by_root:
            return False
        try:
            return self._subtrees.shares(
                covering_directory(self._lease_table, self._state.view, ino) or 0
            )
        except Missing:
            return False

    def holds_name(self, parent: Ino, key: bytes, ino: Ino) -> bool:
        """Like `holds_file`, for an ENTRY key and its file, which is 0 for an absent name."""
        held = self._own.holds((key,), self._now()) and self._subtrees.shares(parent)
        return held and (not ino or self.holds_file(ino))

    # ------------------------------------------------------------------ reads

    def unflushed(self, read: Iterable[bytes], began: float) -> list[Ino]:
        """The inodes that need a flush before a read that may be 1.5 s old uses these items."""
        state = self._state
        if not (state.active and state.recovery.redone):  # Two successors would block each other.
            return []
        found = footprint(self._lease_table, state.view, read)
        inos = found.scanned.union(int.from_bytes(key[:8]) for key in found.oplocks)
        since = began - FRESH_SECONDS
        flushed = self._flushed
        stale = (i for i in inos if flushed.get(i, -inf) < since and not self.holds_file(i))
        return [ino for ino in stale if flushed.get(self.directory_of(ino), -inf) < since]

    def named_keys(self, read: Collection[bytes]) -> set[bytes]:
        """The oplocks that a read depends on; none if it needs a flush of a whole directory."""
        shared = self._lease_table.shared
        if not shared or any(key[8] != ENTRY and int.from_bytes(key[:8]) in shared for key in read):
            return set()
        found = footprint(self._lease_table, self._state.view, read)
        return set() if found.scanned else set(found.oplocks)

    async def flush_keys(self, keys: Collection[bytes], confirmed: set[int]) -> None:
        """Flush the oplocks on the result of `named_keys`."""
        await self._read(sorted(keys), (), confirmed)

    async def flush(self, inos: Collection[Ino], confirmed: set[int]) -> bool:
        """Flush the oplocks on these files and in these directories; False if none is shared."""
        while True:
            try:
                places = {ino: self.directory_of(ino) for ino in inos if -ino not in confirmed}
                break
            except Missing as e:
                await self._watcher.follower.fetch(e.hashes)
        # The flush of a directory leaves out the buffered writes of its files.
        is_named = len(inos) == 1
        due = {ino: at for ino, at in places.items() if at and (is_named or -at not in confirmed)}
        if due:
            await self._read((), set(due if is_named else due.values()), confirmed)
        return bool(due)

    async def flush_all(self) -> None:
        """Wait until the view has what any holder of a shared lease has acknowledged."""
        await self.request((EVERYTHING,), acquire=False)

    async def look_up(
        self, parent: Ino, key: bytes, ino: Ino, upcoming: Iterable[Ino], confirmed: set[int]
    ) -> None:
        """Make the view current for a name, and for its file `ino` unless that is 0.

        A holder acquires an absent name and the `upcoming` inode numbers, as a creation may follow.
        If none followed the last time, it only reads: all mounts may be looking for that name.
        """
        if ino or key in self._probed or not self._subtrees.shares(parent):
            await self._read((key,), (ino,) if ino else (), confirmed)
            return
        if len(self._probed) >= MAX_PROBED:
            self._probed.clear()
        self._probed.add(key)
        keys = (key, *map(inode_key, upcoming))
        if self._subtrees.shares(target := self._next_stop.get(parent, 0)):
            keys += (entry_key(target, suffix_u64(key)),)
        await self.request(keys, acquire=True)

    def note_done(self, keys: Collection[bytes]) -> None:
        """Record that a transaction has used these oplocks. Raises nothing."""
        self._own.note_done(keys)
        self._probed.difference_update(keys)

    def note_move(self, old_key: bytes, new_key: bytes) -> None:
        """Learn from a rename between directories. A spool moves each file in the same way."""
        (source, _, old), (target, _, new) = split_key(old_key), split_key(new_key)
        self._next_stop = {a: b for a, b in self._next_stop.items() if a in self._subtrees.own}
        self._next_stop[source] = target if old == new else 0

    async def _read(
        self, keys: Sequence[bytes], inos: Collection[Ino], confirmed: set[int]
    ) -> None:
        asked_at, keys = self._now(), (*keys, *map(inode_key, inos))
        await self.request(keys if len(keys) <= MAX_KEYS else (EVERYTHING,), acquire=False)
        confirmed.update([0], (-ino for ino in inos))  # Inode 0 stands for the journal alone.
        if len(self._flushed) > MAX_FLUSHED:
            self._flushed.clear()
        self._flushed.update(dict.fromkeys(inos, asked_at))

    # ------------------------------------------------------------------ requests

    async def request(self, keys: tuple[bytes, ...], *, acquire: bool, keep: bool = False) -> None:
        """Make the view current for the keys, and try to `acquire` oplocks. Raises `FsError` EIO.

        With `keep`, the oplocks withstand other sessions' requests for a few round trips.
        """
        give_up = self._now() + self._state.deadline
        self.waiting += 1
        try:
            if error := await self._watcher.retry(
                lambda: self._attempt(keys, acquire, keep), give_up
            ):
                raise error
        finally:
            self.waiting -= 1

    async def _attempt(self, keys: tuple[bytes, ...], acquire: bool, keep: bool) -> bool:
        state = self._state
        own = self._own
        watcher = self._watcher
        generation = state.generation
        asked_at = self._now()
        serial, trusted = (own.begin_request(), own.trusted_ballot) if acquire else (0, None)
        try:
            send = self._send_confirmed if trusted is None else self._send
            reply = await send(serial, keys)
            ballot = None if reply.leadership is None else reply.leadership.ballot
            if trusted is None or ballot is None:
                await watcher.apply_reply(reply, generation, asked_at, flushed=True)
            elif reply.granted and ballot == trusted:
                await watcher.apply_reply(reply, generation, None)
            else:
                own.distrust()
                return False
            if not state.is_current(generation) or state.view.seq < reply.seq:
                return False
            if reply.granted:
                self.granted += 1
                now = keep_until = self._now()
                if keep:
                    keep_until += min(max(KEEP_TRIPS * state.router.latency, KEEP_MIN), KEEP_MAX)
                own.note_grant(OplockGrant(serial, keys, now, keep_until), ballot)
        except UnknownMethod:  # COMPAT(0.3): that node takes shared leases for write leases.
            self._subtrees.stop_sharing(UNSUPPORTED)
            await watcher.look(
                [(root, 0, int(LeaseNeed.RECALL)) for root in self._lease_table.shared]
            )
        finally:
            own.end_request(serial)
        return True

    def _send(
        self, serial: int, keys: tuple[bytes, ...], confirm: bool = False
    ) -> Awaitable[watch_rpc.ClaimReply]:
        state = self._state
        orphans = self._watcher.open_orphans()
        request = watch_rpc.ClaimRequest(
            volume=state.volume,
            sid=state.sid,
            have=state.view.seq,
            held=orphans,
            serial=serial,
            keys=keys,
            confirm=confirm,
        )
        return state.router.ask(
            watch_rpc.CLAIM, request, timeout=ATTEMPT_TIMEOUT + HOLDER_WAIT, waits=HOLDER_WAIT
        )

    async def _send_confirmed(self, serial: int, keys: tuple[bytes, ...]) -> watch_rpc.ClaimReply:
        """Return a reply whose leader a majority has confirmed."""
        send = partial(self._send, serial, keys)
        return await self._watcher.quick_look.confirm(send) or await send(confirm=True)
