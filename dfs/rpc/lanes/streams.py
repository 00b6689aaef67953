"""The bytes of a connection that has stopped carrying frames, with or without TLS."""

import socket
import ssl

_RECEIVE = 96 << 10  # bytes; malloc would map a much larger buffer anew for each call
_RECORD = 16 << 10  # bytes of a TLS record at most


class ByteStream:
    """A socket for one thread. Its methods block if the socket does, and raise `OSError`."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock

    def send(self, data: bytes) -> None:
        """Send all of `data`. The stream is unusable after an error."""
        self.sock.sendall(data)

    def receive(self) -> bytes:
        """Return the next bytes, perhaps none. Raises `EOFError` at the end."""
        if data := self.sock.recv(_RECEIVE):
            return data
        raise EOFError


class TlsByteStream(ByteStream):
    """A `ByteStream` that continues an established TLS session."""

    def __init__(
        self,
        sock: socket.socket,
        tls: ssl.SSLObject,
        *,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
    ) -> None:
        super().__init__(sock)
        self._tls = tls
        self._incoming = incoming
        self._outgoing = outgoing

    def send(self, data: bytes) -> None:
        """See `ByteStream.send`."""
        self._tls.write(data)
        self.sock.sendall(self._outgoing.read())

    def receive(self) -> bytes:
        """See `ByteStream.receive`."""
        self._incoming.write(super().receive())
        records = []
        while self._incoming.pending:
            try:
                record = self._tls.read(_RECORD)
            except ssl.SSLWantReadError:  # The rest of this record is still on its way.
                break
            if not record:
                raise EOFError
            records.append(record)
        return b"".join(records)
