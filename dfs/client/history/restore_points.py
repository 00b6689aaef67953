"""The restore points of a volume, and their selection by name or time."""

from datetime import UTC, datetime, timedelta, tzinfo
from typing import NamedTuple

from dfs.base.formatting import local_time
from dfs.client import states
from dfs.client.connect import Cluster
from dfs.client.history.timespec import EXAMPLES, SECOND, exact_name, parse
from dfs.client.registry import VolumeInfo
from dfs.client.session.requests.checkpoints import force_checkpoint, recent_writers
from dfs.client.session.session import DEADLINE, open_session
from dfs.client.states import State, until
from dfs.errors import InvalidArgument, NotFound
from dfs.volume.dates import TOLERANCE, contradicts_earlier
from dfs.volume.view import Txn

SNAPSHOT, TIME = "snapshot:", "time:"  # prefixes for a snapshot name that looks like a time
SHOWN = 5  # names of snapshots in a message

When = str | datetime


def reference(state: State) -> str:
    """Return the text for which `RestorePoints.find` selects exactly this restore point."""
    if state.name:
        return SNAPSHOT + state.name
    return exact_name(state.time)


class RestorePoints(NamedTuple):
    """The restore points of one volume: its history and its snapshots."""

    volume: str
    history: list[State]  # the oldest first
    snapshots: list[State]  # by name

    def by_time(self) -> list[State]:
        """Return all restore points, oldest first. A snapshot precedes equal history."""
        whole = (state for state in self.snapshots if not states.is_partial(state.name))
        return sorted((*whole, *self.history), key=lambda state: (state.seq, state.time))

    def find(self, when: When, now: int, zone: tzinfo | None = None) -> State:
        """Return the snapshot with this name, or the newest restore point at or before this time.

        `now` is in ns, and `zone` defaults to the local one. Raises `InvalidArgument` for a text
        that is neither or both, and `NotFound` if nothing matches. Both errors say what exists.
        """
        if isinstance(when, datetime):
            past = when.astimezone(UTC) - datetime.fromtimestamp(0, UTC)
            end = past // timedelta(microseconds=1) * 1000 + 999  # with all that was in it
            return self._newest(end, str(when), now)
        text = when.strip()
        if text.startswith(SNAPSHOT):
            return self._snapshot(text.removeprefix(SNAPSHOT))
        moment = parse(text.removeprefix(TIME), now, zone)
        named = [state for state in self.snapshots if state.name == text]
        if moment is None and named:
            return named[0]
        if moment is None:
            raise InvalidArgument(
                f"{when!r} is neither a time (such as {EXAMPLES}) nor a snapshot of volume"
                f" {self.volume}: {self}"
            )
        if named:
            raise InvalidArgument(
                f"{when!r} is both a time and a snapshot of volume {self.volume}: write"
                f" {TIME + text!r} or {SNAPSHOT + text!r}"
            )
        return self._newest(moment, repr(when), now)

    def _snapshot(self, name: str) -> State:
        for state in self.snapshots:
            if state.name == name:
                return state
        raise NotFound(f"volume {self.volume} has no snapshot {name!r}: {self}")

    def _newest(self, moment: int, text: str, now: int) -> State:
        points = self.by_time()
        if points and now <= moment < now + SECOND:  # whatever their dates are
            return points[-1]
        known = [state for state in points if state.time <= moment]
        exact = [state for state in known if state.time > moment - SECOND]
        if moment >= now + SECOND and not exact:
            raise InvalidArgument(f"{text} is in the future, {local_time(moment)}")
        if not known:
            raise NotFound(
                f"volume {self.volume} has no restore point at or before {local_time(moment)}:"
                f" {self}"
            )
        if not self._is_doubtful(known[-1], now):
            return known[-1]
        if exact:
            return exact[-1]
        raise InvalidArgument(
            f"it is not known which restore point volume {self.volume} had at {local_time(moment)},"
            " because the cluster's clocks were wrong: give the exact time of one that"
            f" `dfs history list {self.volume}` shows"
        )

    def _is_doubtful(self, selected: State, now: int) -> bool:
        """Whether wrong dates may have selected this restore point instead of another one."""
        dates = [state.time for state in self.history]
        following = sum(state.seq <= selected.seq for state in self.history)
        if following < len(dates) and dates[following] > now + TOLERANCE:
            return True
        return not selected.name and contradicts_earlier(dates, following - 1, now)

    def __str__(self) -> str:
        found = self.by_time()
        if not found:
            return "it has no restore points yet"
        first, last = (local_time(state.time) for state in (found[0], found[-1]))
        text = f"it has one restore point, from {first}"
        if len(found) > 1:
            text = f"it has {len(found)} restore points from {first} to {last}"
        if snapshots := [state.name for state in self.snapshots if until(state.name) is None]:
            names = ", ".join(snapshots[:SHOWN])
            more = len(snapshots) - SHOWN
            text += f"; snapshots: {names}{f' and {more} more' if more > 0 else ''}"
        return text


def read_restore_points(txn: Txn, info: VolumeInfo) -> RestorePoints:
    """Read a volume's restore points in a transaction on the system volume."""
    volume_id = info.volume_id
    return RestorePoints(
        info.name, states.history(txn, volume_id), states.snapshots(txn, volume_id)
    )


async def current_state(cluster: Cluster, volume_id: bytes, *, deadline: float = DEADLINE) -> State:
    """Return the current state, with all synced or closed writes. It is not retained."""
    async with open_session(cluster, volume_id, mode="ro", deadline=deadline) as session:
        await session.refresh()  # a lease holder commits its pending changes
    marked = await force_checkpoint(cluster, volume_id, deadline=deadline)
    _, writers = await recent_writers(cluster, volume_id)
    return State(marked.seq, marked.time_ns, marked.root, made_by=writers)
