"""Who waits for whom at shutdown, against scripted answers of systemd."""

import os
import re
import shlex
import signal
import subprocess
from pathlib import PurePosixPath
from unittest.mock import Mock

import pytest

from dfs.admin import shutdown
from dfs.admin.machine import template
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


def script_jobs(monkeypatch, answers):
    types = {"mnt-photos.mount": "fuse.dfs", "mnt-image.mount": "ext4"}
    monkeypatch.setattr(
        shutdown, "systemctl", lambda *words: types.get(words[-1]) or answers.pop(0)
    )


@pytest.mark.parametrize("unit", ["mnt-image.mount", "db.socket"])
def test_the_wait_includes_stacked_mounts_and_what_delays_a_service(monkeypatch, unit):
    answers = [BLOCKED + f"5 {unit} stop running"] * 2 + [BLOCKED] * 2
    script_jobs(monkeypatch, answers)
    shutdown.wait_for_units()
    assert not answers


def test_the_wait_outlasts_gaps_between_jobs_and_missing_answers(monkeypatch):
    answers = [
        *[BLOCKED + "5 session-1.scope stop running\n6 db.service stop waiting"] * 2,
        BLOCKED + "6 db.service stop waiting",
        *[""] * 2,
        *[BLOCKED + "6 db.service stop running"] * 2,
        *[BLOCKED] * 2,
    ]
    script_jobs(monkeypatch, answers)
    shutdown.wait_for_units()
    assert not answers


@pytest.mark.parametrize(("state", "ended"), [("running", []), ("stopping", [(7, "mounts")])])
def test_mounts_end_only_when_the_machine_stops(monkeypatch, state, ended):
    seen = []
    monkeypatch.setattr(shutdown_phase, "systemctl", lambda *_: state)
    script_jobs(monkeypatch, [BLOCKED] * 9)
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


def test_a_process_that_outlasts_its_timeout_is_killed():
    command = ["sh", "-c", "trap '' TERM; echo; read line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stuck:
        stuck.stdout.readline()
        shutdown._terminate([stuck.pid], 0)
    assert stuck.returncode == -signal.SIGKILL


@pytest.mark.parametrize("phase", ["armed", "programs", "mounts", "done"])
def test_nothing_keeps_waiting_for_a_stop_command_that_has_died(phase):
    first, *others = re.findall(r"(?m)^ExecStop=(.*)", template(shutdown.UNIT))
    publish_phase(ShutdownPhase(phase))
    for line in others if first.startswith("-") else ():
        command = line.replace("/run/dfs-shutdown", str(shutdown_phase.LINK))
        subprocess.run(shlex.split(command), check=True)
    assert current_phase() == ("done" if phase == "done" else "")


@pytest.mark.parametrize("images", [[], ["loop0"]])
def test_mounts_and_their_images_are_synced_before_they_end(monkeypatch, tmp_path, images):
    seen = tmp_path / "seen"
    (tmp_path / "sync").write_text(f"#!/bin/sh\necho $(readlink {tmp_path}/phase) $* >>{seen}\n")
    (tmp_path / "sync").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    table = [Mock(kind="fuse.dfs", point=f"/{mode}", options=mode) for mode in ("rw", "ro")]
    monkeypatch.setattr(shutdown, "mounts", lambda: table)
    monkeypatch.setattr(shutdown, "using_processes", lambda _: {})
    monkeypatch.setattr(shutdown, "loop_devices", lambda _: images)
    script_jobs(monkeypatch, [BLOCKED] * 9)
    publish_phase(ShutdownPhase.PROGRAMS)
    shutdown.main()
    assert sorted(seen.read_text().splitlines()) == ["programs"] * len(images) + ["programs -- /rw"]


def test_a_stuck_sync_does_not_hold_the_unit(monkeypatch):
    child, move = Mock(pid=7, poll=lambda: None), Mock()
    monkeypatch.setattr(shutdown, "mounts", lambda: [Mock(kind="fuse.dfs", point="/m", options="")])
    monkeypatch.setattr(shutdown, "subprocess", Mock(Popen=lambda _: child))
    monkeypatch.setattr(shutdown, "_move", move)
    monkeypatch.setattr(shutdown, "SYNC_TIMEOUT", 0)
    shutdown.sync_mounts()
    move.assert_called_once_with([7], "")
    child.kill.assert_called_once()
