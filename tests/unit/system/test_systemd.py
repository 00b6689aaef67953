"""sd_notify(3) messages, received on a test socket."""

import os
import socket

import pytest

from dfs.system.systemd import ALIVE, READY, notify, status, watchdog


@pytest.mark.parametrize("abstract", [False, True])
def test_a_listening_socket_receives_notifications(tmp_path, monkeypatch, abstract):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        name = f"@dfs-test-{os.getpid()}" if abstract else str(tmp_path / "notify")
        systemd.bind(name.replace("@", "\0") if abstract else name)
        systemd.settimeout(5)
        monkeypatch.setenv("NOTIFY_SOCKET", name)
        notify(READY, status("serving\ntcp://127.0.0.1:7401"))
        assert systemd.recv(4096) == b"READY=1\nSTATUS=serving tcp://127.0.0.1:7401"


def test_notifying_without_a_listener_is_harmless(tmp_path, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "gone"))
    notify(ALIVE)
    monkeypatch.delenv("NOTIFY_SOCKET")
    notify(ALIVE)


def test_the_watchdog_applies_only_to_its_configured_process(monkeypatch):
    monkeypatch.delenv("WATCHDOG_USEC", raising=False)
    assert watchdog() == 0
    monkeypatch.setenv("WATCHDOG_USEC", "120000000")
    assert watchdog() == 120
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid()))
    assert watchdog() == 120
    monkeypatch.setenv("WATCHDOG_PID", "1")
    assert watchdog() == 0
