"""A model of the kernel's side of a mount, which drives the real request loop on a virtual clock.

The model sends the requests that Linux sends for a program that owns its files. Like Linux, it
caches names and attributes for as long as the replies allow, and obeys the mount's notifications.
"""

import contextlib
import errno
import os
import socket
import stat
from math import inf
from unittest import mock

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.fuse import protocol as wire
from dfs.fuse.cache import walks
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.kernel.transport import KernelTransport
from dfs.fuse.protocol import InitFeature, Opcode
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator

REQUEST_SECONDS = 50e-6  # of virtual time for each request, so that batches get realistic sizes
PID = 1 << 23  # above the highest real one
MAX_REPLY = 1 << 17


class ModelCaches(RecordingInvalidator):
    """What the kernel has cached. Notifications take effect at once."""

    def __init__(self):
        super().__init__()
        self.names = {}  # (parent, name) -> (inode or 0, valid until)
        self.attributes = {}  # inode -> valid until
        self.contents = {}  # inode -> the whole file, if the mount has stored it
        self.unprivileged = set()  # inodes that are known to have no capabilities

    def queue_inode(self, ino):
        self.expire_attributes(ino)
        self.contents.pop(ino, None)

    def queue_entry(self, parent, name):
        self.names.pop((parent, name), None)

    def queue_all_entries(self, names):
        self.names.clear()

    def expire_attributes(self, ino):
        return self.attributes.pop(ino, None) is not None

    def expire(self, names):
        for (parent, name), ino in names.items():
            self.queue_entry(parent, name)
            self.expire_attributes(ino)

    def store(self, ino, offset, data):
        self.contents[ino] = bytes(data)


class ModelKernel:
    """The system calls of one program. Paths are relative to the mount."""

    def __init__(self, fs, device, caches):
        self.fs = fs
        self.requests = 0
        self._device = device
        self._caches = caches

    async def request(self, opcode, ino, body):
        """Send a request, and return the body of its reply. Raises `OSError`."""
        await trio.sleep(REQUEST_SECONDS)
        self.requests += 1
        size = wire.HEAD.size + len(body)
        head = wire.HEAD.pack(size, opcode, 2 * self.requests, ino, 0, 0, PID, 0)
        self._device.send(head + body)
        await trio.lowlevel.wait_readable(self._device)
        reply = self._device.recv(MAX_REPLY)
        _, error, _ = wire.OUT.unpack_from(reply)
        if error:
            raise OSError(-error, f"{opcode.name}: {os.strerror(-error)}")
        return reply[wire.OUT.size :]

    async def _check_permission(self, ino):
        if self._caches.attributes.get(ino, -inf) <= trio.current_time():
            reply = await self.request(Opcode.GETATTR, ino, wire.GETATTR_IN.pack(0, 0))
            seconds, nanoseconds, *_ = wire.ATTR_OUT.unpack(reply)
            self._caches.attributes[ino] = _expiry(seconds, nanoseconds)

    def _cache_entry(self, parent, name, reply):
        ino, _, name_s, attr_s, name_ns, attr_ns, *_ = wire.ENTRY_OUT.unpack_from(reply)
        self._caches.names[parent, name] = ino, _expiry(name_s, name_ns)
        self._caches.attributes[ino] = _expiry(attr_s, attr_ns)
        return ino

    async def _look_up(self, parent, name):
        await self._check_permission(parent)
        ino, until = self._caches.names.get((parent, name), (0, -inf))
        if until > trio.current_time():
            return ino
        reply = await self.request(Opcode.LOOKUP, parent, name + b"\0")
        return self._cache_entry(parent, name, reply)

    async def _walk(self, path):
        """Return the directory of a path, its last name, and the inode or 0."""
        ino = ROOT_INO
        for name in path.encode().split(b"/"):
            parent = ino
            ino = await self._look_up(parent, name)
        return parent, name, ino

    async def exists(self, path):
        _, _, ino = await self._walk(path)
        return ino != 0

    async def mkdir(self, path):
        parent, name, _ = await self._walk(path)
        await self._check_permission(parent)
        body = wire.MKDIR_IN.pack(0o777, 0o022) + name + b"\0"
        self._cache_entry(parent, name, await self.request(Opcode.MKDIR, parent, body))
        self._caches.expire_attributes(parent)

    async def create(self, path, flags=os.O_WRONLY):
        parent, name, _ = await self._walk(path)
        await self._check_permission(parent)
        body = wire.CREATE_IN.pack(flags | os.O_CREAT, stat.S_IFREG | 0o666, 0o022, 0)
        reply = await self.request(Opcode.CREATE, parent, body + name + b"\0")
        ino = self._cache_entry(parent, name, reply)
        self._caches.expire_attributes(parent)
        handle, how = wire.OPEN_OUT.unpack_from(reply, wire.ENTRY_OUT.size)
        return ModelFile(self, self._caches, ino, handle, flags, how)

    async def open(self, path, flags=os.O_RDONLY):
        _, _, ino = await self._walk(path)
        await self._check_permission(ino)
        reply = await self.request(Opcode.OPEN, ino, wire.OPEN_IN.pack(flags, 0))
        handle, how = wire.OPEN_OUT.unpack(reply)
        return ModelFile(self, self._caches, ino, handle, flags, how)

    async def rename(self, path, new_path):
        parent, name, _ = await self._walk(path)
        new_parent, new_name, _ = await self._walk(new_path)
        await self._check_permission(parent)
        await self._check_permission(new_parent)
        body = wire.RENAME_IN.pack(new_parent) + name + b"\0" + new_name + b"\0"
        await self.request(Opcode.RENAME, parent, body)
        self._caches.expire({(parent, name): parent, (new_parent, new_name): new_parent})


class ModelFile:
    """An open file."""

    def __init__(self, kernel, caches, ino, handle, flags, how):
        self._request = kernel.request
        self._caches = caches
        self._ino = ino
        self._handle = handle
        self._flags = flags
        self._write_flags = wire.WRITE_LOCK_OWNER if how & wire.OPEN_DIRECT else 0

    async def _check_capabilities(self):
        body = wire.GETXATTR_IN.pack(0) + b"security.capability\0"
        try:
            await self._request(Opcode.GETXATTR, self._ino, body)
        except OSError as e:
            if e.errno != errno.ENODATA:
                raise
            self._caches.unprivileged.add(self._ino)

    async def write(self, offset, data):
        if self._ino not in self._caches.unprivileged:
            await self._check_capabilities()
        body = wire.WRITE_IN.pack(
            self._handle, offset, len(data), self._write_flags, 0, self._flags, 0
        )
        await self._request(Opcode.WRITE, self._ino, body + data)

    async def read(self, offset, length):
        if self._ino in self._caches.contents:
            return self._caches.contents[self._ino][offset : offset + length]
        body = wire.READ_IN.pack(self._handle, offset, length, 0, 0, self._flags, 0)
        return await self._request(Opcode.READ, self._ino, body)

    async def sync(self, *, data_only=False):
        await self._request(Opcode.FSYNC, self._ino, wire.FSYNC_IN.pack(self._handle, data_only))

    async def close(self):
        await self._request(Opcode.FLUSH, self._ino, wire.FLUSH_IN.pack(self._handle, PID))
        body = wire.RELEASE_IN.pack(self._handle, self._flags, 0, 0)
        await self._request(Opcode.RELEASE, self._ino, body)


def _expiry(seconds, nanoseconds):
    return trio.current_time() + seconds + nanoseconds / 1e9


def _is_permission_check(_thread):
    """The model has no `stat`, and its program has no stack in /proc."""
    return True


async def _run_without_thread(function, *args, **_options):
    await trio.lowlevel.checkpoint()
    return function(*args)


@contextlib.asynccontextmanager
async def model_mount(world, name, volume, **options):
    """Mount a volume of a simulated cluster as `dfs mount` does, and yield its `ModelKernel`."""
    options |= {"make": BrowsingFileSystem, "clear_privileges": False, "copy_writes": False}
    kernel_end, mount_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with (
        kernel_end,
        mount_end,
        # The virtual clock would not wait for a thread.
        mock.patch.object(trio.to_thread, "run_sync", _run_without_thread),
        mock.patch.object(walks, "is_permission_check", _is_permission_check),
    ):
        async with (
            world.filesystem(world.connect(name), volume, **options) as fs,
            trio.open_nursery() as nursery,
        ):
            caches = ModelCaches()
            transport = KernelTransport()
            cache = KernelCache(
                fs, caches, store=caches.store, can_expire=caches.can_expire, relatime=True
            )
            operations = Operations(
                fs,
                cache,
                transport.forms,
                xattrs=True,
                enforce_acls=True,
            )
            transport.adopt(operations, "", mount_end.fileno())
            nursery.start_soon(transport.serve)
            nursery.start_soon(cache.validity.run)
            nursery.start_soon(operations.idle_commits.run)
            kernel = ModelKernel(fs, kernel_end, caches)
            features = 0xFFFFFFFF ^ InitFeature.INIT_EXT.value
            offer = wire.INIT_IN.pack(wire.MAJOR, wire.MINOR, MAX_REPLY, features)
            await kernel.request(Opcode.INIT, 0, offer)
            yield kernel
            nursery.cancel_scope.cancel()
