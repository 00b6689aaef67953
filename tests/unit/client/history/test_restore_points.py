"""Resolving a name or a time to a restore point."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from dfs.client.history.restore_points import RestorePoints, current_state, reference
from dfs.client.registry import open_volume_by_name
from dfs.client.states import State
from dfs.errors import InvalidArgument, NotFound
from tests.unit.client.history.support import past

S = 10**9
DAY = 1_700_000_000  # 2023-11-14 22:13:20 UTC
HISTORY = [
    State(5, DAY * S, b"a"),
    State(9, (DAY + 60) * S + 7, b"b"),
    State(12, (DAY + 120) * S, b"c"),
]
NAMED = [State(7, (DAY + 30) * S, b"d", "monday"), State(10, (DAY + 70) * S, b"e", "release")]
PIN = State(12, (DAY + 120) * S, b"c", "reading-until-20231115T221320Z-5f2c")
KEPT = RestorePoints("photos", HISTORY, [*NAMED, PIN])
NOW = (DAY + 3600) * S


@pytest.mark.parametrize(
    ("when", "found"),
    [
        ("2023-11-14 22:13:20", HISTORY[0]),
        ("2023-11-14 22:13:49", HISTORY[0]),
        ("2023-11-14 22:13:50", NAMED[0]),
        ("2023-11-14 22:14:20", HISTORY[1]),  # made in that second
        ("@1700000060.000000006", NAMED[0]),
        ("59 min ago", NAMED[0]),
        ("now", HISTORY[2]),
        (" release", NAMED[1]),
        ("snapshot:release", NAMED[1]),
        ("snapshot:monday", NAMED[0]),
        ("time:22:14:21", HISTORY[1]),
        (datetime.fromtimestamp(DAY + 60, UTC), HISTORY[1]),  # made in that microsecond
        (datetime.fromtimestamp(DAY + 59.999999, UTC), NAMED[0]),
        (datetime.fromtimestamp(DAY + 61, timezone(timedelta(hours=5))), HISTORY[1]),
    ],
)  # fmt: skip
def test_a_time_means_the_newest_state_that_is_not_later(when, found):
    assert KEPT.find(when, NOW, UTC) is found


def test_a_reference_resolves_to_its_restore_point():
    for state in (*HISTORY, *NAMED):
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
        assert volume.fs.session.commits_locally
        info = await open_volume_by_name(p.cluster, "v")
        now = await current_state(p.cluster, info.volume_id)
        names = await p.names(now.root)
        assert names >= {f"file{i}".encode() for i in range(10)}
        again = await current_state(p.cluster, info.volume_id)
        assert (again.seq, again.root) == (now.seq, now.root)
