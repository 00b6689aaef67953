"""Who waits for whom at shutdown, against scripted answers of systemd."""

import os
from pathlib import PurePosixPath

import pytest

from dfs.admin import shutdown
from dfs.system import shutdown_phase
from dfs.system.shutdown_phase import ShutdownPhase, current_phase, publish_phase

BLOCKED = """1 reboot.target start waiting
2 dfs-shutdown.service stop running
3 dfs-metadata@node1.service stop waiting
4 mnt-photos.mount stop running
"""


@pytest.fixture(autouse=True)
def _no_real_machine(tmp_path, monkeypatch):
    monkeypatch.setattr(shutdown_phase, "LINK", tmp_path / "phase")
    monkeypatch.setattr(shutdown, "POLL", 0)
    monkeypatch.setattr(shutdown, "pids", list)
    monkeypatch.setattr(shutdown, "mounts", list)


def test_the_wait_outlasts_gaps_between_jobs_and_missing_answers(monkeypatch):
    answers = [
        *[BLOCKED + "5 session-1.scope stop running\n6 db.service stop waiting"] * 2,
        BLOCKED + "6 db.service stop waiting",
        *[""] * 2,
        *[BLOCKED + "6 db.service stop running"] * 2,
        *[BLOCKED] * 2,
    ]
    monkeypatch.setattr(shutdown, "systemctl", lambda *_: answers.pop(0))
    shutdown.wait_for_units()
    assert not answers


@pytest.mark.parametrize(("state", "ended"), [("running", []), ("stopping", [(7, "mounts")])])
def test_mounts_end_only_when_the_machine_stops(monkeypatch, state, ended):
    seen = []
    monkeypatch.setattr(shutdown_phase, "systemctl", lambda *_: state)
    monkeypatch.setattr(shutdown, "systemctl", lambda *_: BLOCKED)
    monkeypatch.setattr(shutdown, "_unmanaged_mounts", lambda: [7])
    monkeypatch.setattr(shutdown, "_adopt", lambda _: None)
    monkeypatch.setattr(
        shutdown, "_terminate", lambda pids, _: seen.extend((p, current_phase()) for p in pids)
    )
    publish_phase(ShutdownPhase.ARMED)
    shutdown.main()
    assert (seen, current_phase()) == (ended, "done" if ended else "")


@pytest.mark.parametrize(
    ("phase", "state", "unit", "waits"),
    [
        ("", "stopping", "session-1.scope", False),
        ("armed", "running", "session-1.scope", False),
        ("armed", "stopping", "session-1.scope", True),
        ("programs", "", "session-1.scope", True),
        ("programs", "", "rc-local.service", True),
        ("programs", "", "my-mount.service", False),
    ],
)
def test_when_a_mount_puts_off_sigterm(monkeypatch, phase, state, unit, waits):
    answers = {
        "is-system-running": state,
        "rc-local.service": "0",
        "my-mount.service": str(os.getpid()),
    }
    monkeypatch.setattr(shutdown_phase, "systemctl", lambda *words: answers[words[-1]])
    publish_phase(ShutdownPhase(phase))
    assert shutdown_phase.must_outlive_programs(PurePosixPath("/a.slice", unit)) == waits
