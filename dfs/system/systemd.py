"""What a program tells systemd about itself, by sd_notify(3): lines to the socket NOTIFY_SOCKET.

Whoever was not started by a unit with `Type=notify` has no such socket, and tells nobody.
"""

import os
import socket

SOCKET, WATCHDOG = "NOTIFY_SOCKET", "WATCHDOG_USEC"
VARIABLES = frozenset((SOCKET, WATCHDOG, "WATCHDOG_PID"))  # for who was started, not for others
SEND_TIMEOUT = 1.0  # seconds that systemd may take to read what was told before

READY, STOPPING, ALIVE = "READY=1", "STOPPING=1", "WATCHDOG=1"


def notify(*lines: str) -> None:
    """Tell systemd, if it wants to know; nothing is wrong with us if it does not listen."""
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
    """Within how many seconds `ALIVE` is to be told again and again; 0.0: never."""
    pid, microseconds = os.environ.get("WATCHDOG_PID", ""), os.environ.get(WATCHDOG, "")
    if pid not in ("", str(os.getpid())) or not microseconds.isdecimal():
        return 0.0
    return int(microseconds) / 1e6
