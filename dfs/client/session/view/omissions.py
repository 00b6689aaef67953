"""Asking the leader for thin entries, and fetching what they omit (`dfs.volume.gaps`).

After a fetch, the leader sends the parts of the same authors in full, so a reader that follows a
writer pays one more round trip and not one for each change. The next `vol.omit` ends that. Fetches
in quick succession read ahead, because a program is then going through the files of those authors.
"""

import logging
from collections.abc import Callable, Sequence

import trio

from dfs.base.ids import SessionId
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.state import SessionState
from dfs.cluster.map import METADATA
from dfs.errors import DfsError, Fenced, UnknownMethod
from dfs.rpc import calls
from dfs.volume.gaps import PartId
from dfs.volume.grants.leases import LeaseStep
from dfs.volume.records.entry_types import parts_in, unpack_entry
from dfs.wire.methods import lease_rpc, watch_rpc
from dfs.wire.volume_fields import SessionRequest

log = logging.getLogger(__name__)

FOLLOW_SECONDS = 10.0  # from a fetch or a request for thin entries until the next such request
MAX_PARTS = 256  # in one fetch
SUCCESSION = 1.0  # seconds after a fetch within which the next one doubles the read-ahead


class Omissions:
    """One session's side of `vol.omit` and `vol.parts`."""

    def __init__(self, state: SessionState, switch_tree: Callable[[], None]) -> None:
        """`switch_tree` moves the view at once to the newest checkpoint that it knows."""
        self.accepted = False  # see `Session.follow_on_demand`
        self._state = state
        self._switch_tree = switch_tree
        self._now = state.clock.monotonic
        self._ask_at = self._fetched_at = self._lagged_at = float("-inf")
        self._ahead = 0  # parts that the last fetch could request beyond the needed ones
        self._fetching = trio.Lock()  # Concurrent readers usually lack the same parts.

    def note_full_part(self) -> None:
        """Ask for thin entries if that is due, because another session's part has come in full."""
        state = self._state
        leader = self._state.router.leader
        # A successor redoes its predecessor's operations without reading what they replace.
        due = self.accepted and self._now() >= self._ask_at and state.recovery.redone
        if not due or leader is None or leader not in state.router.replicas():
            return
        self._ask_at = self._now() + FOLLOW_SECONDS
        try:
            calls.call_with_callback(
                state.cluster.rpc,
                state.cluster.get_map().address(METADATA, leader),
                watch_rpc.OMIT,
                SessionRequest(state.volume, sid=state.sid),
                timeout=ATTEMPT_TIMEOUT,
                on_reply=self._log_refusal,
            )
        except DfsError as e:
            self._log_refusal(e)

    def note_lag(self) -> None:
        """Ask for thin entries early, or each further reply would repeat the late ones in full."""
        now = self._now()
        if now > self._lagged_at + FOLLOW_SECONDS:
            self._ask_at = self._lagged_at = now
            self.note_full_part()

    def _log_refusal(self, reply: object) -> None:
        if isinstance(reply, DfsError):
            log.debug("volume %s keeps sending full entries: %s", self._state.volume.hex(), reply)

    async def fetch(self, groups: Sequence[bytes]) -> None:
        """Wait until the view can read these groups. Raises `FsError` as a refresh does."""
        state = self._state
        attempt = 0
        give_up = self._now() + state.deadline
        while state.view.gaps.absent(groups):
            if not state.active or state.freshness.denied:
                await state.wait_fresh(give_up)  # A new session starts without gaps.
            generation = state.generation
            error = None
            try:
                with state.grace.limit(give_up):
                    async with self._fetching:
                        if await self._fetch_some(groups):
                            continue
            except Fenced as e:
                state.lose(str(e), generation)
            except UnknownMethod:  # COMPAT(0.2)
                state.lose("a replica was downgraded to a release before 0.3", generation)
            except DfsError as e:
                log.debug("omitted changes of volume %s: %s", state.volume.hex(), e)
                error = e
            if state.grace.is_over(give_up):
                raise state.router.no_quorum(state.deadline, error)
            attempt += 1
            await state.router.back_off(attempt)

    async def _fetch_some(self, groups: Sequence[bytes]) -> bool:
        """Send at most one request; returns False if the journal no longer has the oldest part."""
        gaps = self._state.view.gaps
        if not (absent := gaps.absent(groups)):
            return True
        self._ask_at = self._now() + FOLLOW_SECONDS
        successive = self._now() < self._fetched_at + SUCCESSION
        self._ahead = min(2 * self._ahead + 1, MAX_PARTS) if successive else 0
        ahead = gaps.absent_near(absent, self._ahead)
        found = await self._request((*sorted(absent), *ahead)[:MAX_PARTS])
        self._fetched_at = self._now()
        absent |= ahead
        for seq, author, effects in found:
            if (seq, author) in absent:
                absent[seq, author].supply(effects)
        if not found:  # A checkpoint covers the part. The view has its entry, or soon will.
            self._switch_tree()
        return bool(found)

    async def _request(self, parts: tuple[PartId, ...]) -> Sequence[watch_rpc.FullPart]:
        return await request_parts(self._state.router, self._state.volume, self._state.sid, parts)


async def request_parts(
    router: VolumeRouter, volume: bytes, sid: SessionId, parts: tuple[PartId, ...]
) -> Sequence[watch_rpc.FullPart]:
    """Return (seq, author, effects) for the first parts; nothing if the first one is trimmed."""
    request = watch_rpc.PartsRequest(volume, sid=sid, parts=parts)
    try:
        reply = await router.ask_any(watch_rpc.PARTS, request, timeout=ATTEMPT_TIMEOUT)
    except UnknownMethod:
        # COMPAT(0.3): such a leader answers the return of no leases with the full entries.
        first_seq, _ = parts[0]
        no_leases = lease_rpc.LeaseRequest(
            volume, sid=sid, have=first_seq - 1, step=int(LeaseStep.RETURN), roots=(), proof=()
        )
        returned = await router.ask_any(lease_rpc.LEASE, no_leases, timeout=ATTEMPT_TIMEOUT)
        wanted = {seq for seq, _ in parts}
        return [
            (seq, author, effects)
            for seq, full in returned.entries
            if seq in wanted
            for author, _, _, effects in parts_in(unpack_entry(full))
        ]
    return reply.parts
