"""Resolving a name or a time to a restore point."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from dfs.client.history.restore_points import RestorePoints, current_state, reference
from dfs.client.registry import open_volume_by_name
from dfs.client.states import State
from dfs.errors import InvalidArgument, NotFound
from tests.unit.client.history.support import past

SECOND = 10**9  # ns
START = 1_700_000_000  # 2023-11-14 22:13:20 UTC
OLDEST = State(seq=5, time=START * SECOND, root=b"a")
MONDAY = State(seq=7, time=(START + 30) * SECOND, root=b"d", name="monday")
MIDDLE = State(seq=9, time=(START + 60) * SECOND + 7, root=b"b")
RELEASE = State(seq=10, time=(START + 70) * SECOND, root=b"e", name="release")
NEWEST = State(seq=12, time=(START + 120) * SECOND, root=b"c")
HISTORY = [OLDEST, MIDDLE, NEWEST]  # the automatic restore points
SNAPSHOTS = [MONDAY, RELEASE]
# A pin is a temporary snapshot that keeps a state for a reader.
PIN = State(
    seq=12, time=(START + 120) * SECOND, root=b"c", name="reading-until-20231115T221320Z-5f2c"
)
KEPT = RestorePoints("photos", HISTORY, [*SNAPSHOTS, PIN])
NOW = (START + 3600) * SECOND


@pytest.mark.parametrize(
    ("when", "found"),
    [
        ("2023-11-14 22:13:20", OLDEST),
        ("2023-11-14 22:13:49", OLDEST),
        ("2023-11-14 22:13:50", MONDAY),
        ("2023-11-14 22:14:20", MIDDLE),  # made in that second
        ("@1700000060.000000006", MONDAY),
        ("59 min ago", MONDAY),
        ("now", NEWEST),
        (" release", RELEASE),
        ("snapshot:release", RELEASE),
        ("snapshot:monday", MONDAY),
        ("time:22:14:21", MIDDLE),
        (datetime.fromtimestamp(START + 60, UTC), MIDDLE),  # made in that microsecond
        (datetime.fromtimestamp(START + 59.999999, UTC), MONDAY),
        (datetime.fromtimestamp(START + 61, timezone(timedelta(hours=5))), MIDDLE),
    ],
)  # fmt: skip
def test_a_time_means_the_newest_state_that_is_not_later(when, found):
    assert KEPT.find(when, NOW, UTC) is found


def test_a_reference_resolves_to_its_restore_point():
    for state in (*HISTORY, *SNAPSHOTS):
        assert KEPT.find(reference(state), NOW) is state


@pytest.mark.parametrize(
    ("when", "error", "expected"),
    [
        ("2023-11-14 22:13:19", NotFound, "volume photos has no restore point at or before"),
        ("now+", InvalidArgument, "neither a time .* nor a snapshot .* it has 6 restore points from .*; snap"),
        ("snapshot:none", NotFound, "no snapshot 'none': .*; snapshots: monday, release$"),
        ("snapshot:now", NotFound, "no snapshot 'now'"),
        ("2023-11-15 22:13", InvalidArgument, "is in the future"),
        ("monday", InvalidArgument, "write 'time:monday' or 'snapshot:monday'"),
    ],
)  # fmt: skip
def test_a_failed_lookup_describes_the_available_restore_points(when, error, expected):
    with pytest.raises(error, match=expected):
        KEPT.find(when, NOW, UTC)


def test_without_history_nothing_is_found():
    with pytest.raises(NotFound, match="it has no restore points yet"):
        RestorePoints("photos", [], []).find("now", NOW)


async def test_the_current_state_includes_files_closed_under_a_write_lease():
    async with past() as p, p.open() as volume:
        for i in range(10):  # enough to be given the write lease
            await volume.write_bytes(f"file{i}", b"data")
        assert volume.fs.session.rights().writable
        info = await open_volume_by_name(p.cluster, "v")
        now = await current_state(p.cluster, info.volume_id)
        names = await p.names(now.root)
        assert names >= {f"file{i}".encode() for i in range(10)}
        again = await current_state(p.cluster, info.volume_id)
        assert (again.seq, again.root) == (now.seq, now.root)
