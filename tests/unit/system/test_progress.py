"""Which states of a process pause a timeout, on an imitation of /proc with a manual clock."""

import fcntl
import os
import subprocess
import sys

import pytest

from dfs.system import progress
from dfs.system.progress import MAX_STRETCH, ProgressDeadline, SoftTimeout
from dfs.system.scheduling import run_delay

PID = 7
TICKS = os.sysconf("SC_CLK_TCK")


class Machine:
    """One process with two threads, on a kernel without schedstat."""

    def __init__(self, proc):
        self.process = proc / str(PID)
        self.now = 0

    def show(self, state, cpu=0.0, switches=0):
        for task, shown in ((".", "S"), ("task/7", "S"), ("task/8", state)):
            (path := self.process / task).mkdir(parents=True, exist_ok=True)
            (path / "stat").write_text(f"7 (a) R (b) {shown} {'0 ' * 10}{round(cpu * TICKS)} 0 0\n")
            (path / "status").write_text(f"voluntary_ctxt_switches:\t{switches}\n")

    def wait(self, timeout, each_second):
        """Return the seconds until the deadline expires."""
        self.deadline = ProgressDeadline(timeout, lambda: [PID], lambda: self.now)
        while not self.deadline.expired():
            self.now += 1
            each_second(self.now)
        return self.now


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(progress, "PROC", tmp_path)
    monkeypatch.setattr(run_delay, "SCHEDSTAT", tmp_path / "schedstat")
    monkeypatch.setattr(progress, "_own_delay", run_delay.RunDelay())
    return Machine(tmp_path)


def test_a_process_with_a_quarter_of_a_cpu_gets_four_times_as_long(machine):
    assert machine.wait(SoftTimeout(10), lambda t: machine.show("R", cpu=t / 4)) == 41


def test_a_process_that_never_gets_a_cpu_is_given_up_and_the_load_is_named(machine):
    assert machine.wait(SoftTimeout(2), lambda _: machine.show("R")) == 2 * MAX_STRETCH
    assert "the machine is overloaded" in machine.deadline.cause()


def test_a_plain_number_is_never_extended(machine):
    assert machine.wait(10.0, lambda _: machine.show("R")) == 10
    assert "the machine is overloaded" in machine.deadline.cause()


def test_an_endless_loop_is_no_progress(machine):
    assert machine.wait(SoftTimeout(10), lambda t: machine.show("R", cpu=t)) == 11
    assert machine.deadline.cause() == ""


def test_polling_is_no_progress(machine):
    assert machine.wait(SoftTimeout(10), lambda t: machine.show("S", t / 100, switches=t)) == 10


def test_a_stopped_process_is_named(machine):
    assert machine.wait(SoftTimeout(10), lambda _: machine.show("T")) == 10
    assert f"`kill -CONT {PID}`" in machine.deadline.cause()


def test_a_slow_disk_pauses_the_timeout_until_it_hangs(machine):
    assert machine.wait(SoftTimeout(10), lambda t: machine.show("D", switches=min(t, 30))) == 40


def test_a_process_that_is_dead_or_hidden_gets_the_plain_timeout(machine):
    assert machine.wait(SoftTimeout(10), lambda _: None) == 10


def test_the_waiting_threads_own_delay_does_not_count(machine, tmp_path):
    def delayed(t):
        (tmp_path / "schedstat").write_text(f"0 {t * 10**9 // 2} 0\n")

    delayed(0)
    assert machine.wait(SoftTimeout(10), delayed) == 20


def test_an_event_is_noticed_even_if_no_time_is_left():
    assert ProgressDeadline(0, tuple).wait(lambda _: True)
    assert not ProgressDeadline(0, tuple).wait(lambda _: False)


def test_the_holder_of_a_lock_and_its_children_are_found(tmp_path):
    lock = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    with subprocess.Popen(
        [sys.executable, "-Sc", "open(0).read()"], stdin=subprocess.PIPE
    ) as child:
        assert {os.getpid(), child.pid} <= {*progress.with_descendants(progress.lock_holders(lock))}
    os.close(lock)
