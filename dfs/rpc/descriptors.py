"""Descriptor passing for short-circuit local reads, as in HDFS (HDFS-347).

A server with immutable, checksummed files listens on an abstract Unix socket. A local client
requests files by number and receives read-only descriptors (SCM_RIGHTS), with which it reads
directly.

The connection stays open, so that the client can close a descriptor when the server removes the
file or exits. The space is not freed until then. A stale descriptor cannot return wrong data,
because the client verifies all bytes against their digests.

Each message is one SOCK_SEQPACKET packet with a `dfs.base.codec` tuple (golden in tests/data):

    client    (1, number, token)    requests a file
    server    (1, number, True)     carries its descriptor, and perhaps a second with O_DIRECT
              (1, number, False)    refuses; if unsolicited, the file was removed

An abstract socket has no permissions. A client therefore needs the token that `chunk.door` returns,
and must run as a trusted user (`dfs.auth.local_trust`). It can then read all the files.

An abstract socket belongs to one network namespace. For clients in other containers, a server can
also listen at a path, with the same checks.
"""

import contextlib
import errno
import logging
import os
import socket
import sys
from collections.abc import Callable
from hmac import compare_digest
from pathlib import Path
from random import Random

import trio

from dfs.auth.local_trust import LocalTrust
from dfs.base.codec import pack, unpack
from dfs.errors import DfsError, NotFound, RemoteProtocolError, Unreachable
from dfs.system.network.unix_sockets import listen_in_place, short_path

log = logging.getLogger(__name__)

VERSION = 1
CLIENTS = 256  # connections a server has at once
REPLY_TIMEOUT = 2.0  # seconds a server may take to answer
_PACKET = 512
_BACKLOG = 64


def boot_id() -> bytes:
    """The kernel's boot ID, which all processes of a host share; b"" if it is unknown."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
    except OSError:
        return b""


def encode(number: int, word: bytes | bool) -> bytes:
    """Encode a message about file `number`: a token for a request, a bool for a reply."""
    return pack((VERSION, number, word))


def decode(packet: bytes) -> tuple[int, bytes | bool]:
    """`(number, token or answer)`; raises `RemoteProtocolError`."""
    value = unpack(packet)
    if not (
        isinstance(value, tuple)
        and len(value) >= 3
        and value[0] == VERSION
        and type(value[1]) is int
        and isinstance(value[2], bytes | bool)
    ):
        raise RemoteProtocolError(
            f"not a descriptor-passing message of version {VERSION}: {value!r}"
        )
    return value[1], value[2]


def _close_file(fds: list[int]) -> None:
    """Close the descriptors of one file, without waiting for its disk."""

    def close() -> None:
        for fd in fds:
            os.close(fd)

    try:
        is_linked = os.fstat(fds[0]).st_nlink > 0
    except OSError:  # The file system has shut down.
        is_linked = False
    if is_linked or sys.is_finalizing():
        close()
    else:  # The last close of a removed file frees its blocks.
        trio.lowlevel.start_thread_soon(close, lambda result: result.unwrap())


def _connect(sock: socket.socket, name: str, path: str) -> None:
    """Connect without waiting; a full backlog is a refusal."""
    try:
        sock.connect(f"\0{name}")
    except ConnectionRefusedError:
        if not path:
            raise
        with short_path(Path(path)) as address:
            sock.connect(address)


class DescriptorServer:
    """Passes descriptors of numbered files to local clients."""

    def __init__(
        self, open_file: Callable[[int], list[int]], random: Random, trust: LocalTrust | None = None
    ) -> None:
        """`open_file` returns one or two new read-only descriptors, or raises `NotFound`.

        It runs on a thread. `trust` defaults to root and the current user.
        """
        self._trust = LocalTrust.of_environment() if trust is None else trust
        self._open_file = open_file
        self._openers = trio.CapacityLimiter(1)
        self.token = random.randbytes(16)
        self.name = f"dfs/{random.randbytes(16).hex()}"
        self._clients: dict[socket.socket, set[int]] = {}
        self._given = 0

    def statistics(self) -> dict[str, int]:
        """Connections, and descriptors given so far."""
        return {"clients": len(self._clients), "descriptors": self._given}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.setblocking(False)
            listener.bind(f"\0{self.name}")
            listener.listen(_BACKLOG)
            task_status.started()
            await self._accept(listener)

    async def run_at(self, path: Path) -> None:
        """Serve at a path too, until cancelled. If that fails, its clients use the network."""
        try:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            listener = listen_in_place(path, socket.SOCK_SEQPACKET)
        except OSError as e:
            log.warning(
                "other containers cannot read this disk directly, because the socket %s cannot be"
                " created (%s): make its directory writable",
                path,
                e.strerror,
            )
            return
        with listener:
            listener.setblocking(False)
            await self._accept(listener)

    async def _accept(self, listener: socket.socket) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await trio.lowlevel.wait_readable(listener)
                try:
                    sock, _ = listener.accept()
                except BlockingIOError, ConnectionAbortedError:
                    continue
                except OSError as e:
                    if e.errno not in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
                        raise
                    await trio.sleep(0.2)
                    continue
                if len(self._clients) >= CLIENTS:
                    sock.close()
                    continue
                sock.setblocking(False)
                self._clients[sock] = set()
                nursery.start_soon(self._serve, sock)

    async def _serve(self, sock: socket.socket) -> None:
        try:
            if await self._trust.find_untrusted(sock):
                return
            while True:
                await trio.lowlevel.wait_readable(sock)
                packet = sock.recv(_PACKET)
                if not packet:
                    return
                number, token = decode(packet)
                if not (isinstance(token, bytes) and compare_digest(token, self.token)):
                    return
                await self._give(sock, number)
        except OSError, DfsError:
            return  # the client falls back to reading through RPC
        finally:
            del self._clients[sock]
            sock.close()

    async def _give(self, sock: socket.socket, number: int) -> None:
        numbers = self._clients[sock]
        numbers.add(number)  # first, because the file may be removed while it is being opened
        try:
            fds = await trio.to_thread.run_sync(self._open_file, number, limiter=self._openers)
        except NotFound:
            numbers.discard(number)
            await trio.lowlevel.wait_writable(sock)
            sock.send(encode(number, False))
            return
        try:
            while number in numbers:  # otherwise `revoke` has notified the client
                try:
                    socket.send_fds(sock, [encode(number, True)], fds)
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(sock)
                else:
                    self._given += 1
                    return
        finally:
            _close_file(fds)

    def revoke(self, number: int) -> None:
        """The file is removed: have every client close it."""
        packet = encode(number, False)
        for sock, numbers in list(self._clients.items()):
            if number in numbers:
                numbers.discard(number)
                try:
                    sock.send(packet)
                except OSError:  # disconnect a stuck client, which then closes everything
                    with contextlib.suppress(OSError):
                        sock.shutdown(socket.SHUT_RDWR)


class Descriptor:
    """A received descriptor, which is closed once it is revoked and no read is using it.

    `direct` is a second descriptor with O_DIRECT, or -1.
    """

    __slots__ = ("_reads_ahead", "_users", "direct", "fd", "revoked")

    def __init__(self, fd: int, direct: int = -1) -> None:
        self.fd = fd
        self.direct = direct
        self.revoked = False
        self._users = 0
        self._reads_ahead = True

    def allow_read_ahead(self, allowed: bool) -> None:
        """Say whether the kernel may read more than is requested; only after `acquire`."""
        if allowed != self._reads_ahead:
            self._reads_ahead = allowed
            advice = os.POSIX_FADV_NORMAL if allowed else os.POSIX_FADV_RANDOM
            os.posix_fadvise(self.fd, 0, 0, advice)

    def acquire(self) -> None:
        """Keep both open until `release`; only while it is not revoked."""
        self._users += 1

    def release(self) -> None:
        """The end of one `acquire`."""
        self._users -= 1
        self._close()

    def revoke(self) -> None:
        """Allow no new reads."""
        self.revoked = True
        self._close()

    def _close(self) -> None:
        if self.revoked and not self._users and self.fd >= 0:
            _close_file([fd for fd in (self.fd, self.direct) if fd >= 0])
            self.fd = self.direct = -1

    def __del__(self) -> None:
        self._users = 0
        self.revoke()


class DescriptorClient:
    """A connection to a `DescriptorServer`, with an LRU cache of the received descriptors."""

    def __init__(self, sock: socket.socket, token: bytes, limit: int) -> None:
        self._sock = sock
        self._token = token
        self._limit = limit
        self._files: dict[int, Descriptor] = {}  # most recently asked for last
        self._asked: dict[int, trio.Event] = {}
        self._is_overdue = False  # whether a request has timed out, with no answer since
        self.closed = False

    @classmethod
    async def connect(
        cls, name: str, token: bytes, *, limit: int = 128, path: str = ""
    ) -> DescriptorClient:
        """Connect by `name` or else `path`, and keep `limit` descriptors. Raises `Unreachable`."""
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        sock.setblocking(False)
        try:
            _connect(sock, name, path)
            await trio.lowlevel.checkpoint()
        except OSError as e:
            sock.close()
            raise Unreachable(f"cannot reach the socket {name}: {e.strerror or e}") from e
        except BaseException:
            sock.close()
            raise
        return cls(sock, token, limit)

    def __len__(self) -> int:
        return len(self._files)

    async def run(self) -> None:
        """Receive until the server ends or we are cancelled, then close everything."""
        sock = self._sock
        try:
            while True:
                await trio.lowlevel.wait_readable(sock)
                packet, fds, _, _ = socket.recv_fds(sock, _PACKET, 2, socket.MSG_CMSG_CLOEXEC)
                file = Descriptor(*fds[:2]) if fds else None  # closes itself if it is dropped
                if not packet:
                    return
                number, given = decode(packet)
                old = self._files.pop(number, None)
                if old is not None:
                    old.revoke()
                if given is True and file is not None:
                    self._files[number] = file
                    if len(self._files) > self._limit:
                        self._files.pop(next(iter(self._files))).revoke()
                asked = self._asked.pop(number, None)
                if asked is not None:
                    self._is_overdue = False
                    asked.set()
        except OSError, DfsError:
            return
        finally:
            self.closed = True
            for file in self._files.values():
                file.revoke()
            self._files.clear()
            for asked in self._asked.values():
                asked.set()
            self._asked.clear()
            sock.close()

    async def get(self, number: int) -> Descriptor | None:
        """Return the file's descriptor, requesting it if necessary; None if it is unavailable."""
        file = self._files.pop(number, None)
        if file is not None:
            self._files[number] = file
            return file
        if self._is_overdue:  # The server's disk may hang, and it answers requests in order.
            return None
        asked = self._asked.get(number)
        if asked is None and not self.closed:
            try:
                self._sock.send(encode(number, self._token))
            except OSError:
                return None
            asked = self._asked[number] = trio.Event()
        if asked is not None:
            with trio.move_on_after(REPLY_TIMEOUT):
                await asked.wait()
            self._is_overdue |= not asked.is_set()
        return self._files.get(number)

    def close(self) -> None:
        """End `run` soon."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
