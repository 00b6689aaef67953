"""The sd_notify(3) protocol, for processes that a unit with `Type=notify` has started."""

import os
import socket

SOCKET, WATCHDOG = "NOTIFY_SOCKET", "WATCHDOG_USEC"
VARIABLES = frozenset((SOCKET, WATCHDOG, "WATCHDOG_PID"))  # children must not inherit these
SEND_TIMEOUT = 1.0  # seconds for systemd to read earlier messages

READY, STOPPING, ALIVE = "READY=1", "STOPPING=1", "WATCHDOG=1"


def notify(*lines: str) -> None:
    """Send lines to systemd, if it listens; a failure to send is harmless and ignored."""
    address = os.environ.get(SOCKET, "")
    if not address:
        return
    if address.startswith("@"):
        address = f"\0{address[1:]}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as to:
        to.settimeout(SEND_TIMEOUT)
        try:
            to.sendto("\n".join(lines).encode(errors="replace"), address)
        except OSError:
            return


def status(text: str) -> str:
    """The line that `systemctl status` shows."""
    return f"STATUS={' '.join(text.split())}"


def watchdog() -> float:
    """The interval in seconds within which systemd expects each `ALIVE`; 0.0 if it expects none."""
    pid = os.environ.get("WATCHDOG_PID", "")
    microseconds = os.environ.get(WATCHDOG, "")
    if pid not in ("", str(os.getpid())) or not microseconds.isdecimal():
        return 0.0
    return int(microseconds) / 1e6
