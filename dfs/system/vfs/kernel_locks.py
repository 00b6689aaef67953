"""Reads the file locks that the kernel keeps, from /proc/locks."""

from pathlib import Path

PROC_LOCKS = Path("/proc/locks")


def write_lock_holders(device: str) -> list[int]:
    """The processes with an exclusive lock on the device "MAJOR:MINOR"; -1 for an OFD lock."""
    major, minor = map(int, device.split(":"))
    prefix = f"{major:02x}:{minor:02x}:"
    holders = set()
    for line in PROC_LOCKS.read_text().splitlines():
        match line.split():
            case [_, "FLOCK" | "POSIX" | "OFDLCK", _, "WRITE", pid, file, *_]:
                if file.startswith(prefix):
                    holders.add(int(pid))
    return sorted(holders)
