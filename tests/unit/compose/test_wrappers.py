"""The wrappers' signals and exit statuses, with real child processes."""

from contextlib import closing

import pytest

from dfs.compose import wrappers
from dfs.compose.flags import StopFlag, StopFlags
from dfs.compose.wrappers import run_client, run_daemon


@pytest.mark.parametrize(
    ("run", "script", "signalled", "raised", "status"),
    [
        (run_daemon, "exit 3", False, [], 3),
        (run_daemon, "exec sleep 60", True, [], 143),
        (run_daemon, "sleep 0.1; exit 3", True, [StopFlag.HOLD_DAEMONS], 3),
        (run_client, "exit 0", False, [], 1),
        (run_client, "exec sleep 60", False, [StopFlag.END_CLIENTS], 0),
        (run_client, "exec sleep 60", True, [], 0),
        (run_client, "exec sleep 60", True, [StopFlag.DAEMON_WAITS], 1),
    ],
)
def test_exit_status(tmp_path, monkeypatch, run, script, signalled, raised, status):
    monkeypatch.setattr(wrappers, "SETTLE", wrappers.POLL)
    with closing(StopFlags(tmp_path)) as own, closing(StopFlags(tmp_path)) as others:
        for flag in raised:
            others.add(flag)
        assert run(["sh", "-c", script], own, lambda: signalled) == status
