"""The modelled programs accept a plain directory as their mount, and report damage to it."""

import os
import shutil
from contextlib import nullcontext
from random import Random
from types import SimpleNamespace

import pytest

from tests.nemesis import mount_gate
from tests.nemesis.checks import safety
from tests.nemesis.history import Ledger, read_history
from tests.nemesis.mount_gate import MountGate, MountState
from tests.nemesis.programs import exchange, journal, modelled, tree
from tests.nemesis.programs.workplace import Workplace


@pytest.fixture
def place(tmp_path, monkeypatch):
    monkeypatch.setattr(modelled, "ROUND", -1)  # Each round has one operation.
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _fd: None)
    place = Workplace(Ledger(tmp_path, "m1"), Random(1), tmp_path)
    place.mount.mkdir()
    modelled.prepare(place.mount)
    MountGate(tmp_path).create()
    MountGate(tmp_path).announce(MountState.UP)
    return place


@pytest.fixture
def interrupt(place, monkeypatch):
    def run(program, state, meanwhile):
        """Let a program work, leave the mount because of `state`, and return after `meanwhile`."""

        def come_back(_seconds):
            gate.wait_until_left()
            meanwhile()
            gate.announce(MountState.UP)

        gate, rounds = MountGate(place.home), program(place)
        monkeypatch.setattr(mount_gate, "time", SimpleNamespace(sleep=come_back))
        for _ in range(60):
            next(rounds)
        gate.announce(state)
        next(rounds)
        rounds.close()

    return run


def reported(place):
    return "\n".join(safety.violations(read_history(place.home)))


def damage(place):
    files = (path for path in place.mount.glob("m1-*/**/*") if path.is_file())
    max(files, key=lambda path: path.stat().st_size).write_bytes(b"wrong")


@pytest.mark.parametrize("program", [tree.first, exchange.first, journal.append])
@pytest.mark.parametrize(
    ("state", "check"),
    [(MountState.POWERED_OFF, "differs_after_crash"), (MountState.UNMOUNTING, "differs_now")],
)
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_program_checks_its_files_on_the_next_mount(
    place, interrupt, program, state, check, is_damaged
):
    interrupt(program, state, lambda: is_damaged and damage(place))
    assert check in reported(place) if is_damaged else not reported(place)


@pytest.mark.parametrize("harm", [damage, lambda place: shutil.rmtree(place.mount / "m1-tree0")])
def test_the_audit_compares_a_mount_with_what_the_programs_left(place, interrupt, harm):
    def audit():
        modelled.audit(place.ledger, place.mount)
        assert not reported(place)
        harm(place)
        modelled.audit(place.ledger, place.mount)
        found.append(reported(place))

    found = []
    interrupt(tree.first, MountState.ENDING, audit)
    assert found[0].startswith("tree")


@pytest.mark.parametrize("is_synced", [False, True])
def test_a_crash_may_lose_only_an_unsynced_version(place, is_synced):
    program = exchange.Exchanger(place, 0)
    program.random = SimpleNamespace(randrange=lambda _: 0, random=lambda: not is_synced)
    program.do_publish()
    MountGate(place.home).announce(MountState.POWERED_OFF)
    program.forget_handles()
    (place.mount / "shared/s0").unlink()
    with pytest.raises(AssertionError, match="was published") if is_synced else nullcontext():
        program.do_look()


def test_a_stale_version_and_a_second_winner_are_reported(place):
    writer, reader = exchange.Exchanger(place, 0), exchange.Exchanger(place, 1)
    writer.random = reader.random = SimpleNamespace(randrange=lambda _: 0, random=lambda: 1)
    writer.do_publish()
    old = (place.mount / "shared/s0").read_bytes()
    writer.do_publish()
    reader.do_look()
    (place.mount / "shared/s0").write_bytes(old)
    with pytest.raises(AssertionError, match="has version 1, not 2 to 2"):
        reader.do_look()
    writer.do_lock()
    (place.mount / "shared/lock0").unlink()
    (place.home / "exchange").write_bytes(bytes((place.home / "exchange").stat().st_size))
    reader.do_lock()
    assert "0 was won 2 times" in reported(place)
