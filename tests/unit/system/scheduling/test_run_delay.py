"""The clock of a thread's waits for a CPU."""

from dfs.system.scheduling import run_delay
from dfs.system.scheduling.run_delay import RunDelay


def test_the_clock_follows_the_time_in_the_run_queue(tmp_path, monkeypatch):
    monkeypatch.setattr(run_delay, "SCHEDSTAT", path := tmp_path / "schedstat")
    clock = RunDelay()
    for seconds in (1, 25):
        path.write_text(f"7000 {seconds * 10**9} 3\n")
        assert clock.seconds() == seconds


def test_the_clock_stands_still_without_the_kernels_statistics(tmp_path, monkeypatch):
    monkeypatch.setattr(run_delay, "SCHEDSTAT", tmp_path / "absent")
    assert RunDelay().seconds() == 0
