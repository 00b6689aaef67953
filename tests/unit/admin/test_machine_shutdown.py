"""The order of a machine's shutdown, against scripted answers of systemd.

The stop command of dfs-shutdown.service waits for the programs, syncs the mounts, and ends them.
It publishes its phase as a symbolic link, so that the mounts can wait too.
"""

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

# The output of `systemctl list-jobs` when all remaining jobs wait for the stop command.
BLOCKED = """1 reboot.target start waiting
2 dfs-shutdown.service stop running
3 dfs-metadata@node1.service stop waiting
4 mnt-photos.mount stop running
"""
NO_ANSWER = ""
MOUNT_TYPES = {"mnt-photos.mount": "fuse.dfs", "mnt-image.mount": "ext4"}
PID = 7


@pytest.fixture(autouse=True)
def _no_real_machine(tmp_path, monkeypatch):
    monkeypatch.setattr(shutdown_phase, "LINK", tmp_path / "phase")
    monkeypatch.setattr(shutdown, "POLL", 0)
    monkeypatch.setattr(shutdown, "pids", list)
    monkeypatch.setattr(shutdown, "mounts", list)


def stop_jobs(*, running=None, waiting=None):
    """`BLOCKED`, with a unit that is stopping and one that waits for its turn."""
    listing = BLOCKED
    if running:
        listing += f"5 {running} stop running\n"
    if waiting:
        listing += f"6 {waiting} stop waiting\n"
    return listing


def twice(listing):
    """The stop command believes a list of jobs only if two polls in a row return it."""
    return [listing, listing]


def script_jobs(monkeypatch, answers):
    """Make each `systemctl list-jobs` remove and return the first of `answers`."""

    def systemctl(*words):
        unit = words[-1]
        if unit in MOUNT_TYPES:
            return MOUNT_TYPES[unit]
        return answers.pop(0)

    monkeypatch.setattr(shutdown, "systemctl", systemctl)


@pytest.mark.parametrize("unit", ["mnt-image.mount", "db.socket"])
def test_the_wait_includes_stacked_mounts_and_what_delays_a_service(monkeypatch, unit):
    answers = [*twice(stop_jobs(running=unit)), *twice(BLOCKED)]
    script_jobs(monkeypatch, answers)
    shutdown.wait_for_units()
    assert not answers, "the wait ended early"


def test_the_wait_outlasts_gaps_between_jobs_and_missing_answers(monkeypatch):
    answers = [
        *twice(stop_jobs(running="session-1.scope", waiting="db.service")),
        stop_jobs(waiting="db.service"),  # the gap between two jobs
        *twice(NO_ANSWER),
        *twice(stop_jobs(running="db.service")),
        *twice(BLOCKED),
    ]
    script_jobs(monkeypatch, answers)
    shutdown.wait_for_units()
    assert not answers, "the wait ended early"


@pytest.mark.parametrize(("state", "ended"), [("running", []), ("stopping", [(PID, "mounts")])])
def test_mounts_end_only_when_the_machine_stops(monkeypatch, state, ended):
    """The unit also stops when an operator restarts it, and the machine is then "running"."""
    terminated = []

    def terminate(pids, _timeout):
        terminated.extend((pid, current_phase()) for pid in pids)

    monkeypatch.setattr(shutdown_phase, "systemctl", lambda *_: state)
    script_jobs(monkeypatch, [BLOCKED] * 9)
    monkeypatch.setattr(shutdown, "_unmanaged_mounts", lambda: [PID])
    monkeypatch.setattr(shutdown, "_adopt", lambda _: None)
    monkeypatch.setattr(shutdown, "_terminate", terminate)
    publish_phase(ShutdownPhase.ARMED)
    shutdown.main()
    assert terminated == ended
    assert current_phase() == ("done" if ended else "")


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
    """A mount in `unit` waits during a shutdown, unless it is the main process of a service."""
    answers = {  # by the last argument of systemctl; for a service, its main process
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
        stuck.stdout.readline()  # It ignores SIGTERM from now on.
        shutdown._terminate([stuck.pid], timeout=0)
    assert stuck.returncode == -signal.SIGKILL


@pytest.mark.parametrize("phase", ["armed", "programs", "mounts", "done"])
def test_nothing_keeps_waiting_for_a_stop_command_that_has_died(phase):
    """The further `ExecStop` lines of the unit remove the link of an unfinished phase."""
    stop_command, *cleanups = re.findall(r"(?m)^ExecStop=(.*)", template(shutdown.UNIT))
    publish_phase(ShutdownPhase(phase))
    assert stop_command.startswith("-"), "systemd would skip the other lines after a failure"
    for line in cleanups:
        command = line.replace("/run/dfs-shutdown", str(shutdown_phase.LINK))
        subprocess.run(shlex.split(command), check=True)
    assert current_phase() == ("done" if phase == "done" else "")


def fake_sync_command(monkeypatch, tmp_path):
    """Replace sync(1). Return the file that gets the phase and the arguments of each call."""
    calls = tmp_path / "calls"
    command = tmp_path / "sync"
    command.write_text(f"#!/bin/sh\necho $(readlink {tmp_path}/phase) $* >>{calls}\n")
    command.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    return calls


@pytest.mark.parametrize("images", [[], ["loop0"]])
def test_mounts_and_their_images_are_synced_before_they_end(monkeypatch, tmp_path, images):
    calls = fake_sync_command(monkeypatch, tmp_path)
    table = [Mock(kind="fuse.dfs", point=f"/{mode}", options=mode) for mode in ("rw", "ro")]
    monkeypatch.setattr(shutdown, "mounts", lambda: table)
    monkeypatch.setattr(shutdown, "using_processes", lambda _: {})
    monkeypatch.setattr(shutdown, "loop_devices", lambda _: images)
    script_jobs(monkeypatch, [BLOCKED] * 9)
    publish_phase(ShutdownPhase.PROGRAMS)
    shutdown.main()
    global_syncs = ["programs"] * len(images)
    assert sorted(calls.read_text().splitlines()) == [*global_syncs, "programs -- /rw"]


def test_a_stuck_sync_does_not_hold_the_unit(monkeypatch):
    """The process is moved to the root cgroup, where systemd does not wait for it."""
    child = Mock(pid=PID, poll=lambda: None)
    move = Mock()
    monkeypatch.setattr(shutdown, "mounts", lambda: [Mock(kind="fuse.dfs", point="/m", options="")])
    monkeypatch.setattr(shutdown, "subprocess", Mock(Popen=lambda _: child))
    monkeypatch.setattr(shutdown, "_move", move)
    monkeypatch.setattr(shutdown, "SYNC_TIMEOUT", 0)
    shutdown.sync_mounts()
    move.assert_called_once_with([PID], "")
    child.kill.assert_called_once()
