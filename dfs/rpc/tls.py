"""A `Channel` with mutual TLS 1.3, for connections between machines.

TLS runs through memory buffers, so that many small frames share one record and one system call. The
code avoids reads that would fail, because an `ssl` exception costs as much as a small message.
"""

import socket
import ssl
from collections.abc import Callable
from math import inf
from typing import cast

import trio
from trio.lowlevel import current_task, wait_task_rescheduled

from dfs.errors import Forbidden
from dfs.rpc.lanes.streams import ByteStream, TlsByteStream
from dfs.rpc.transport import SENDS, SMALL_RECEIVE, Channel
from dfs.wire.connection import Connection

HANDSHAKE = b"\x16"  # the first byte of TLS; frames begin with another one
_PIECE = 256 << 10  # bytes that are encrypted, or received, at a time
_RECORD = 16 << 10  # bytes of a record at most
_NOWHERE = memoryview(b"")  # for a call of `_fill` without scratch space
_BEGUN = 2 * _RECORD  # an upper bound on the buffered part of an incomplete record


class DoesNotEncrypt(Forbidden):
    """The peer replied with plain frames instead of TLS."""


class TlsChannel(Channel):
    """An encrypted `Channel`. Call `handshake` first."""

    __slots__ = (
        "_incoming",
        "_inside_record",
        "_more",
        "_outgoing",
        "_read",
        "_rest",
        "_write",
        "tls",
    )

    def __init__(
        self,
        sock: socket.socket,
        connection: Connection,
        context: ssl.SSLContext,
        on_progress: Callable[[], None] | None = None,
        send_timeout: float = inf,
        *,
        server: bool,
    ) -> None:
        """Take over a connected, non-blocking socket."""
        super().__init__(sock, connection, on_progress, send_timeout)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server)
        # Bypass the Python wrapper `SSLObject`, which costs a microsecond for each message.
        wrapped: ssl.SSLObject = getattr(self.tls, "_sslobj", self.tls)
        self._read = cast("Callable[[int, memoryview], int]", wrapped.read)
        self._write = wrapped.write
        self._rest: bytes | memoryview = b""  # encrypted, and not with the kernel yet
        self._more = False  # the last record that was decrypted may not have been read to its end
        self._inside_record = False

    @property
    def written(self) -> int:
        """See `Channel.written`."""
        return super().written - len(self._rest)

    @property
    def is_inside_frame(self) -> bool:
        """See `Channel.is_inside_frame`. TLS shows nothing of an incomplete record."""
        return self._inside_record or super().is_inside_frame

    def detach(self) -> ByteStream:
        """See `Channel.detach`."""
        sock = super().detach().sock
        return TlsByteStream(sock, self.tls, incoming=self._incoming, outgoing=self._outgoing)

    async def handshake(self) -> None:
        """Authenticate both ends; raises `Forbidden`, `EOFError` or `OSError`."""
        while True:
            done = False
            refused: ssl.SSLError | None = None
            try:
                self.tls.do_handshake()
                done = True
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError as e:
                refused = e
            await self._send_rest()  # the alert, too, that tells the peer why
            if refused is not None:
                raise _explained(refused) from refused
            if done:
                self._drained = False  # frames may have come with its last message
                return
            while not self._fill(_NOWHERE):
                await self._wait(0)

    def _receive_nowait(self) -> int:
        """Decrypt into the connection's buffer; return the byte count, or -1 if none are ready."""
        connection = self.connection
        return self._decrypt_into(connection.decoder.vacant or connection.next_buffer())

    def _decrypt_into(self, buffer: memoryview) -> int:
        read = self._read
        incoming = self._incoming
        size = len(buffer)
        n = 0
        try:
            while n < size:
                if not (self._more or incoming.pending):
                    if n:
                        break
                    if not self._fill(buffer):
                        return -1
                try:
                    got = read(size - n, buffer[n:] if n else buffer)
                except ssl.SSLWantReadError:
                    self._inside_record = True
                    self._more = False
                    continue
                except ssl.SSLZeroReturnError, ssl.SSLEOFError:
                    break
                except ssl.SSLError as e:
                    raise _explained(e) from e
                if not got:
                    break
                n += got
                self._inside_record = False
                self._more = n == size
        finally:
            del buffer  # a traceback would keep it: see `Connection.release`
        if not n:
            self.connection.eof()
            raise EOFError
        if self._more or incoming.pending:
            self._drained = False
        return n

    async def _wait(self, wanted: int) -> None:
        # TLS may already hold some of the wanted bytes in an incomplete record, so wait for fewer.
        await super()._wait(wanted - _BEGUN)

    def _fill(self, buffer: memoryview) -> bool:
        """Feed received bytes to TLS; return False if the kernel has none.

        A large `buffer` serves as scratch space for the ciphertext before it receives the
        plaintext.
        """
        try:
            if len(buffer) < _RECORD:
                wanted = _RECORD
                data: bytes | memoryview = self.sock.recv(wanted)
            else:
                wanted = min(len(buffer), _PIECE)
                data = buffer[: self.sock.recv_into(buffer, wanted)]
        except BlockingIOError:
            return False
        self._drained = len(data) < SMALL_RECEIVE and len(data) < wanted
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()
        return True

    async def send_loop(self) -> None:
        """See `Channel.send_loop`."""
        sends = 0
        while True:
            if not (self._rest or self.connection.queue.size):
                sends = 0
                self._sender = current_task()
                await wait_task_rescheduled(self._unpark)
                continue
            await self._send_some()
            if self.on_progress is not None:
                self.on_progress()
            sends += 1
            if sends >= SENDS:
                sends = 0
                await trio.lowlevel.checkpoint()

    async def _send_some(self) -> None:
        """Send the pending ciphertext, or else the next piece of the queue."""
        if self._rest or self._encrypt():
            await self._send_rest()

    async def _send_rest(self) -> None:
        """Send until the kernel has accepted all pending ciphertext."""
        if not self._rest:
            self._rest = self._outgoing.read()
        while self._rest:
            try:
                self._rest = memoryview(self._rest)[self.sock.send(self._rest) :]
            except BlockingIOError:
                await self._wait_writable()

    def _encrypt(self) -> bool:
        """Encrypt the next of what is queued; whether there was any."""
        queue = self.connection.queue
        if not queue.size:
            return False
        if small := queue.take(_RECORD):  # a copy costs less than a record for each part
            self._write(small)
        else:
            space = _PIECE
            for part in queue.batch():
                space -= self._write(part if len(part) <= space else memoryview(part)[:space])
                if not space:
                    break
            queue.sent(_PIECE - space)
        self._rest = self._outgoing.read()
        return True

    def send_now(self, priority: int, frame: bytes) -> None:
        """See `Channel.send_now`."""
        self.connection.queue.put(priority, frame, (), 0)
        self.flush()

    def flush(self) -> None:
        """See `Channel.flush`."""
        queue = self.connection.queue
        if self._blocked or not (queue.size or self._rest):
            return
        try:
            if not self._rest:
                self._encrypt()  # raises `ssl.SSLError`, an `OSError`, once the peer has closed
            rest = self._rest
            n = self.sock.send(rest)
        except OSError:  # full, or broken: the sender meets it again and deals with it
            self.wake()
            return
        self._rest = b"" if n == len(rest) else memoryview(rest)[n:]
        if self._rest or queue.size:
            self.wake()


def _explained(error: ssl.SSLError) -> Forbidden:
    reason = error.reason or str(error)
    if "VERIFY" in reason or "UNKNOWN_CA" in reason:
        return Forbidden(
            "its certificate and the local certificate belong to different clusters: check that"
            " the credential is the right one"
        )
    if "CERTIFICATE_REQUIRED" in reason or "PEER_DID_NOT_RETURN" in reason:
        return Forbidden("no certificate was presented")
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
        return DoesNotEncrypt("it does not use TLS: it has no credential, or is not a dfs daemon")
    return Forbidden(f"no encrypted connection: {reason}")
