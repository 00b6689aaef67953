"""The protocol by which a supervisor in another container takes over a running mount.

Each supervisor of the mount service listens on a Unix socket beside its pid file.

1. The successor connects, and receives OFFER with the mount's descriptors.
2. Its mount process checks that it could open the volume, and only then sends RELEASE.
3. The predecessor's mount process commits and exits, and the predecessor sends RELEASED.
4. The new mount process recovers from the handoff log, as after a crash.
5. When that process serves, the successor sends DONE, and the predecessor exits.

At most one mount process uses the handoff log at any time.  If the connection closes before DONE,
the predecessor keeps the mount, and starts a mount process again if necessary.
"""

import contextlib
import signal
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import trio

from dfs.client.connect import Cluster
from dfs.client.opening import find_volume, granted_volumes
from dfs.client.volumes.usage import survey
from dfs.errors import ConfigError, DfsError, Forbidden
from dfs.fuse.survive.handoff_log import mark_offered, readable
from dfs.system.network.unix_sockets import MAX_QUEUED, listen_in_place, short_path

# Different releases exchange these messages.  OFFER has the protocol's version.
OFFER, RELEASE, RELEASED, DONE = b"dfs-takeover 1 ", b"release", b"released", b"done"
OFFER_TIMEOUT = 10.0  # seconds
# Seconds from RELEASED until the new process must serve.  The predecessor needs the rest of the
# 15 s for which the leader keeps a silent session.
RECOVERY_TIMEOUT = 8


class MountOffer(NamedTuple):
    """What a supervisor holds of its mount."""

    device_number: str
    log: int
    device: int
    session_file: int = -1
    barrier: Sequence[int] = ()  # Only a mount with a session file has one.

    def send(self, successor: socket.socket) -> None:
        """Send OFFER; raises `OSError`."""
        mark_offered(self.log)
        held = self.log, self.device, self.session_file, *self.barrier
        descriptors = [fd for fd in held if fd >= 0]
        socket.send_fds(successor, [OFFER + self.device_number.encode()], descriptors)


def listen(pid_file: Path) -> socket.socket:
    """Listen for successors, in place of any predecessor; raises `OSError`."""
    return listen_in_place(pid_file.with_suffix(".sock"), socket.SOCK_SEQPACKET)


def receive(connection: socket.socket) -> bytes:
    """Wait for the next message, which is empty if the peer has gone."""
    try:
        return connection.recv(64)
    except ConnectionError:
        return b""


def request_offer(pid_file: Path) -> tuple[socket.socket, MountOffer]:
    """Connect to the supervisor of a mount, which continues to serve; raises `DfsError`."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.settimeout(OFFER_TIMEOUT)
    try:
        with short_path(pid_file.with_suffix(".sock")) as address:
            connection.connect(address)
        message, descriptors, _, _ = socket.recv_fds(connection, 256, MAX_QUEUED)
    except OSError as e:
        raise DfsError(f"its supervisor process does not offer it ({e})") from e
    if not message.startswith(OFFER) or not readable(descriptors[0]):
        raise ConfigError(
            "it runs a release that cannot hand it to this one: stop the containers that use it"
        )
    connection.settimeout(None)
    log, device, *more = descriptors
    number = message.removeprefix(OFFER).decode()
    return connection, MountOffer(number, log, device, next(iter(more), -1), more[1:])


async def check_volume(cluster: Cluster, volume: str, *, writable: bool) -> None:
    """Raise `DfsError` unless the volume has a quorum and admits us.  No session is disturbed."""
    info, _ = await find_volume(cluster, volume)
    granted = await granted_volumes(cluster, writable=writable)
    if granted is not None and volume not in granted:
        raise Forbidden(
            f"this user may no longer write to volume {volume}: restore the grant, or stop the"
            " containers that use the mount"
        )
    answer = (await survey(cluster, [info.volume_id]))[info.volume_id]
    if isinstance(answer, DfsError):
        raise answer


async def request_release(predecessor: int) -> None:
    """Make the predecessor stop serving; raises `DfsError` if it has ended the mount instead.

    The calling process is killed unless it calls `cancel_recovery_timeout` in time.
    """
    with socket.socket(fileno=predecessor) as connection:
        with contextlib.suppress(ConnectionError):  # the missing answer reports it
            connection.send(RELEASE)
        await trio.lowlevel.wait_readable(connection)
        if receive(connection) != RELEASED:
            raise DfsError("the mount ended during the takeover")
    signal.alarm(RECOVERY_TIMEOUT)


def cancel_recovery_timeout() -> None:
    """Note that this process serves."""
    signal.alarm(0)
