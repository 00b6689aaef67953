"""Three etcd nodes on loopback, and a client for them that needs less CPU time than that of dfs.

The client speaks just enough gRPC for small unary calls. It runs on trio, keeps one connection to
each node, and uses the nodes in rotation, as etcd's own client does. The requests of one pass of
the event loop leave in one system call, like those of the dfs client.
"""

import contextlib
import itertools
import socket
import struct
import subprocess

import hpack
import trio
from trio.lowlevel import Abort, current_task, reschedule, wait_task_rescheduled

from tests.support.clusters.localcluster import free_ports

NODES = 3
START_TIMEOUT = 30  # seconds

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEAD = struct.Struct(">BHBBI")  # of an HTTP/2 frame: a length of 24 bits, type, flags, stream
WINDOW = 1 << 30  # bytes that a node may send; the client renews half of it at a time


class EtcdError(Exception):
    """A call ended without a reply."""


def frame(kind, flags, stream, payload=b""):
    return HEAD.pack(0, len(payload), kind, flags, stream) + payload


def varint(number):
    encoded = b""
    while number > 127:
        encoded += b"%c" % (number & 127 | 128)
        number >>= 7
    return encoded + b"%c" % number


def field(number, value):
    """A protobuf field, whose value is an integer or bytes."""
    if isinstance(value, int):
        return b"%c%b" % (number << 3, varint(value))
    return b"%c%b%b" % (number << 3 | 2, varint(len(value)), value)


def fields(message):
    """{number: value} of a protobuf message whose fields are integers or bytes."""
    found, at = {}, 0
    while at < len(message):
        tag = message[at]
        value = shift = 0
        while True:
            at += 1
            value |= (message[at] & 127) << shift
            shift += 7
            if message[at] < 128:
                break
        at += 1
        if tag & 7:
            value, at = message[at : at + value], at + value
        found[tag >> 3] = value
    return found


class GrpcConnection:
    """Unary calls on one connection. Unanswered requests must total less than 48 KiB."""

    def __init__(self, sock, nursery):
        self._socket, self._nursery = sock, nursery
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._ids = itertools.count(1, 2)
        self._encoder = hpack.Encoder()
        self._blocks = {}  # method -> its headers, once they are only indexes into the HPACK table
        self._callers = {}  # stream -> task
        self._replies = {}  # stream -> bytes so far
        self._out = []
        self._send(PREFACE, frame(SETTINGS, 0, 0), frame(WINDOW_UPDATE, 0, 0, WINDOW.to_bytes(4)))
        nursery.start_soon(self._receive_all)

    def _headers(self, method):
        if method in self._blocks:
            return self._blocks[method]
        headers = {":method": "POST", ":scheme": "http", ":path": f"/etcdserverpb.KV/{method}"}
        headers |= {":authority": "etcd", "content-type": "application/grpc", "te": "trailers"}
        block = self._encoder.encode(headers)
        if len(block) == len(headers):
            self._blocks[method] = block
        else:  # A new entry shifts all indexes.
            self._blocks.clear()
        return block

    def _send(self, *frames):
        """Send at once on an idle connection, or else together with the frames of this pass."""
        if self._out:
            self._out += frames
        elif len(self._callers) > 1:
            self._out += frames
            self._nursery.start_soon(self._flush)
        else:
            self._socket.sendall(b"".join(frames))

    async def _flush(self):
        frames, self._out = self._out, []
        self._socket.sendall(b"".join(frames))  # So little data never blocks.

    async def call(self, method, message):
        """Return the fields of the reply. Raises `EtcdError`."""
        stream = next(self._ids)
        self._send(
            frame(HEADERS, END_HEADERS, stream, self._headers(method)),
            frame(DATA, END_STREAM, stream, len(message).to_bytes(5) + message),
        )
        self._callers[stream] = current_task()

        def abort(_):
            del self._callers[stream]
            return Abort.SUCCEEDED

        await wait_task_rescheduled(abort)
        if stream not in self._replies:
            raise EtcdError(f"etcd refused a {method}")
        return fields(self._replies.pop(stream)[5:])

    async def _receive_all(self):
        buffer, received = b"", 0
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            if not (data := self._socket.recv(1 << 16)):
                raise EtcdError("etcd closed the connection")
            buffer, at = buffer + data, 0
            while len(buffer) - at >= HEAD.size:
                high, low, kind, flags, stream = HEAD.unpack_from(buffer, at)
                end = at + HEAD.size + (high << 16 | low)
                if end > len(buffer):
                    break
                payload, at = buffer[at + HEAD.size : end], end
                if kind == DATA:
                    self._replies[stream] = self._replies.get(stream, b"") + payload
                    received += len(payload)
                elif kind == RST_STREAM or (kind == HEADERS and flags & END_STREAM):
                    if stream in self._callers:
                        reschedule(self._callers.pop(stream))
                elif kind in (SETTINGS, PING) and not flags & ACK:
                    self._send(frame(kind, ACK, 0, payload if kind == PING else b""))
                elif kind == GOAWAY:
                    raise EtcdError(f"etcd ended the connection: {payload!r}")
            buffer = buffer[at:]
            if received > WINDOW // 2:
                self._send(frame(WINDOW_UPDATE, 0, 0, received.to_bytes(4)))
                received = 0


class EtcdClient:
    """The calls of the benchmark. The field numbers are those of `etcdserverpb/rpc.proto`."""

    def __init__(self, connections):
        self._connections = itertools.cycle(connections)

    async def get(self, key):
        """The value of an existing key, by a linearizable read."""
        reply = await next(self._connections).call("Range", field(1, key))
        return fields(reply[2])[5]

    async def put(self, key, value):
        await next(self._connections).call("Put", field(1, key) + field(2, value))

    async def swap(self, key, value, revision):
        """Put if the key was last changed in `revision`, or is absent for 0. Return the new one."""
        unchanged = field(2, 2) + field(3, key) + field(6, revision)
        put = field(2, field(1, key) + field(2, value))
        reply = await next(self._connections).call("Txn", field(1, unchanged) + field(2, put))
        if not reply.get(2):
            raise EtcdError(f"{key!r} has changed since revision {revision}")
        return fields(reply[1])[3]


class EtcdCluster:
    """Three nodes with the default settings, which run inside a `with` block."""

    def __init__(self, program, folder):
        self._program, self._folder = program, folder
        self._port = free_ports(2 * NODES)
        self._processes = []

    @property
    def pids(self):
        return [process.pid for process in self._processes]

    def version(self):
        return subprocess.check_output([self._program, "--version"], text=True).split()[2]

    def __enter__(self):
        urls = [f"http://127.0.0.1:{self._port + i}" for i in range(2 * NODES)]
        members = ",".join(f"etcd{i}={urls[NODES + i]}" for i in range(NODES))
        for i in range(NODES):
            command = [
                self._program, "--name", f"etcd{i}", "--data-dir", f"{self._folder}/etcd{i}",
                "--listen-client-urls", urls[i], "--advertise-client-urls", urls[i],
                "--listen-peer-urls", urls[NODES + i], "--initial-advertise-peer-urls", urls[NODES + i],
                "--initial-cluster", members, "--log-level", "error",
            ]  # fmt: skip
            with open(f"{self._folder}/etcd{i}.log", "w") as log:
                self._processes.append(subprocess.Popen(command, stderr=log, env={}))
        return self

    def __exit__(self, *_):
        for process in self._processes:
            process.kill()
            process.wait()

    @contextlib.asynccontextmanager
    async def client(self):
        """Wait until every node accepts writes, and yield an `EtcdClient`."""
        async with trio.open_nursery() as nursery:
            with trio.fail_after(START_TIMEOUT):
                connections = [await self._connect(nursery, i) for i in range(NODES)]
            yield EtcdClient(connections)
            nursery.cancel_scope.cancel()

    async def _connect(self, nursery, node):
        while True:
            with contextlib.suppress(ConnectionRefusedError):
                sock = socket.create_connection(("127.0.0.1", self._port + node))
                break
            await trio.sleep(0.1)
        connection = GrpcConnection(sock, nursery)
        while True:
            with contextlib.suppress(EtcdError):
                await connection.call("Put", field(1, b"ready"))
                return connection
            await trio.sleep(0.1)
