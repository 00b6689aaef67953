"""The share of a CPU that a job gets on a modelled machine."""

import os

import pytest

from dfs.daemon.job_pacer import MAX_PAUSE, QUANTUM, JobPacer, JobUrgency
from dfs.system.scheduling.cpu_load import CpuLoad, read_cpu_load


class Machine:
    """It runs the job whenever the job wants, as a high weight does."""

    def __init__(self, *, deferred):
        self.now = 0.0
        self.cpu_seconds = 0.0
        self.load = CpuLoad(idle=0.0, per_thread=1.0)
        self.urgency = JobUrgency.DEFERRED if deferred else JobUrgency.ORDINARY
        self.pacer = JobPacer(lambda: self.urgency, lambda: self.load)

    def share(self, *, free=0.0, per_thread=0.5, waits=0.0):
        """Run for a minute. Other programs leave `free` CPUs."""

        def pass_time(seconds, idle_cpus):
            self.now += seconds
            self.load = CpuLoad(self.load.idle + seconds * idle_cpus, per_thread)

        end = self.now + 60
        before = self.cpu_seconds
        while self.now < end:
            self.cpu_seconds += QUANTUM
            pass_time(QUANTUM, max(0, free - 1))
            pass_time(self.pacer.pause(self.now, self.cpu_seconds) + waits, free)
        return pytest.approx((self.cpu_seconds - before) / 60, abs=0.015)


def test_a_deferred_job_follows_the_load_for_all_of_its_life():
    machine = Machine(deferred=True)
    for _ in range(2):
        assert machine.share(free=0) == 0.1
        assert machine.share(free=2) == 1
        assert machine.share(free=0.4) == 0.1


def test_a_deferred_job_gets_most_of_the_only_free_cpu():
    assert Machine(deferred=True).share(free=1).expected > 0.7


@pytest.mark.parametrize(("per_thread", "share"), [(2, 1), (0.5, 0.5), (0.001, 0.1)])
def test_an_ordinary_job_neither_outweighs_other_threads_nor_starves(per_thread, share):
    assert Machine(deferred=False).share(per_thread=per_thread) == share


def test_a_job_that_becomes_due_takes_no_pauses():
    machine = Machine(deferred=True)
    assert machine.share() == 0.1
    machine.urgency = JobUrgency.DUE
    assert machine.share() == 1


def test_a_job_that_mostly_waits_is_not_slowed():
    assert Machine(deferred=True).share(waits=9 * QUANTUM) == 0.1


@pytest.mark.parametrize("deferred", [False, True])
def test_only_the_pauses_of_deferred_jobs_are_counted(deferred):
    before = JobPacer.deferred_seconds
    Machine(deferred=deferred).share()
    assert round(JobPacer.deferred_seconds - before) == (54 if deferred else 0)


@pytest.mark.parametrize(("load", "pause"), [(CpuLoad(1, 1), MAX_PAUSE), (None, 0)])
def test_a_pause_is_short_and_needs_a_known_load(load, pause):
    pacer = JobPacer(lambda: JobUrgency.DEFERRED, lambda: load)
    assert pacer.pause(0, 0) == 0
    assert pacer.pause(30, 30) == pause


def test_only_usable_cpus_count_as_idle(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {1})
    stat = tmp_path / "stat"
    assert read_cpu_load(stat) is None
    stat.write_text("cpu1 0 0 0 0 0 0\nprocs_running 0\n")
    assert read_cpu_load(stat) is None
    stat.write_text("cpu  2 2 2 900 50\ncpu0 1 1 1 700 0\ncpu1 1 1 1 200 50\nprocs_running 8\n")
    assert read_cpu_load(stat) == CpuLoad(idle=2.5, per_thread=0.25)
