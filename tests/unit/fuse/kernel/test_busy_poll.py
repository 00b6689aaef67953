"""A mount polls for the next request only while polling pays off."""

from dfs.fuse.kernel import busy_poll
from dfs.fuse.kernel.busy_poll import MAX_SKIPS, BusyPoller


class Device:
    def __init__(self, monkeypatch, processors):
        self.now, self.there_from, self.polls = 0.0, float("inf"), 0
        monkeypatch.setattr(busy_poll, "perf_counter", lambda: self.now)
        monkeypatch.setattr(busy_poll.os, "sched_getaffinity", lambda _pid: range(processors))
        self.eagerness = BusyPoller(self.ready)

    def ready(self, _timeout):
        self.polls += 1
        self.now += 10e-6
        return self.now >= self.there_from

    def request_after(self, seconds):
        self.there_from = self.now + seconds
        return self.eagerness.look()


def test_polling_continues_for_rapid_requests_and_is_rare_otherwise(monkeypatch):
    device = Device(monkeypatch, 2)
    assert all(device.request_after(50e-6) for _ in range(100))
    began = device.now
    assert not any(device.request_after(1.0) for _ in range(1000))
    assert device.now - began < 1000 * (10e-6 + 3e-6)
    assert all([device.request_after(50e-6) for _ in range(2 * MAX_SKIPS)][MAX_SKIPS:])


def test_with_one_cpu_polling_never_waits_but_finds_queued_requests(monkeypatch):
    device = Device(monkeypatch, 1)
    assert not any(device.request_after(50e-6) for _ in range(100))
    assert device.polls == 100
    assert device.request_after(0)


def test_queued_requests_do_not_end_the_backoff(monkeypatch):
    """On a busy machine, a program either runs before the mount polls, or much later."""
    device = Device(monkeypatch, 2)
    for _ in range(1000):
        assert device.request_after(0)
        assert not device.request_after(1.0)
    assert device.polls < 2300
