"""A model of what files hold, which knows nothing of extents, and random operations on both."""

import errno

from dfs.errors import FsError
from dfs.volume.held import FREE_ATTRIBUTES

PAGE = 4096


class ModelFile:
    """The content, a flag for each byte that is no hole, and the extra bytes."""

    def __init__(self):
        self.data, self.mask, self.reserved_end, self.attributes = bytearray(), bytearray(), 0, {}

    def copy(self):
        other = ModelFile()
        other.data, other.mask = self.data.copy(), self.mask.copy()
        other.reserved_end, other.attributes = self.reserved_end, dict(self.attributes)
        return other

    @property
    def live(self):
        return self.mask.count(1)

    @property
    def held(self):
        attributes = sum(len(name) + len(value) for name, value in self.attributes.items())
        beyond = max(0, self.reserved_end - len(self.data))
        return self.live + beyond + (attributes if attributes > FREE_ATTRIBUTES else 0)

    def put(self, at, data, mask):
        self.extend(at + len(data))
        self.data[at : at + len(data)] = data
        self.mask[at : at + len(data)] = mask

    def extend(self, size):
        more = bytes(max(0, size - len(self.data)))
        self.data += more
        self.mask += more

    def write(self, at, data):
        self.put(at, data, b"\1" * len(data))

    def truncate(self, size):
        if size <= len(self.data):
            self.reserved_end = 0
        self.allocate(len(self.data), min(size, self.reserved_end))
        self.extend(size)
        del self.data[size:], self.mask[size:]

    def punch(self, start, end):
        inside = bytes(max(0, min(end, len(self.data)) - start))
        if inside:
            self.put(start, inside, inside)
        if start < self.reserved_end <= end:
            self.reserved_end = start

    def allocate(self, start, end, keep_size=False):
        if keep_size and end > len(self.data):
            self.reserved_end, end = max(self.reserved_end, end), len(self.data)
        if start < end:
            self.extend(end)
            self.mask[start:end] = b"\1" * (end - start)


class SpaceModel:
    """Open files of one client."""

    def __init__(self, fs, random, limit, pages, directory=1, files=None):
        self.fs, self.random, self.limit, self.pages = fs, random, limit, pages
        self.directory, self.files, self.handles = directory, files or {}, {}

    @property
    def held(self):
        return sum(file.held for file in self.files.values())

    async def _open(self, name):
        if name not in self.handles:
            attr, handle = await self.fs.create(self.directory, name, 0o644, exclusive=False)
            self.handles[name] = attr.ino, handle
            self.files.setdefault(name, ModelFile())
        return self.handles[name]

    async def step(self):
        """Do one operation. It must be refused if and only if it adds bytes that do not fit."""
        fs, random = self.fs, self.random
        name, other = random.sample([b"a", b"b", b"c"], 2)
        ino, handle = await self._open(name)
        after = self.files[name].copy()
        size, reserved = len(after.data), after.reserved_end
        start = random.choice([size, *(random.randrange(self.pages) * PAGE for _ in range(3))])
        length = random.choice([1, 1, 2, 7, self.pages // 4]) * PAGE
        end = start + length
        match random.choices(*zip(*OPERATIONS.items(), strict=True))[0]:
            case "write":
                # A write that skips a part of the reserved space turns that part into a hole.
                start = min(start, size) if reserved > size else start
                data = random.randbytes(length)
                after.write(start, data)
                call = fs.write(handle, start, data)
            case "truncate":
                after.truncate(start)
                call = fs.setattr(ino, size=start, through=handle)
            case "punch":
                after.punch(start, end)
                call = fs.clear(handle, start, end)
            case "allocate":
                keep_size = random.random() < 0.4 and start >= size
                start = min(start, size) if reserved > size else start
                after.allocate(start, end, keep_size)
                call = fs.allocate(handle, end, start=start, keep_size=keep_size)
            case "copy":
                _, source = await self._open(other)
                at = random.randrange(self.pages) * PAGE
                at = min(at, size) if reserved > size else at
                original = self.files[other]
                if original.data[start:end]:
                    after.put(at, original.data[start:end], original.mask[start:end])
                call = fs.ranges.copy(*self._files(source, start, handle), at, length, lambda: None)
            case "attribute":
                key, value = b"user.%d" % random.randrange(3), bytes(random.choice([9, 200, 9000]))
                after.attributes[key] = value
                call = fs.setxattr(ino, key, value)
            case "unlink":
                await fs.release(handle)
                await fs.unlink(self.directory, name)
                del self.files[name], self.handles[name]
                return
            case _:
                await fs.fsync(handle)
                return
        growth = after.held - self.files[name].held
        fits = growth <= 0 or not self.limit or self.held + growth <= self.limit
        assert await _errno_of(call) == (0 if fits else errno.EDQUOT)
        if fits:
            self.files[name] = after

    def _files(self, source, start, target):
        return self.fs.handles.file(source).file, start, self.fs.handles.file(target).file

    async def close(self):
        for _, handle in self.handles.values():
            await self.fs.fsync(handle)
            await self.fs.release(handle)
        self.handles = {}

    async def check_contents(self):
        for name, file in self.files.items():
            ino, handle = await self._open(name)
            assert await self.fs.read(handle, 0, len(file.data) + 1) == file.data
            assert await self.fs.listxattr(ino) == sorted(file.attributes)


OPERATIONS = {
    "write": 12, "truncate": 2, "punch": 3, "allocate": 2, "copy": 2, "attribute": 2, "unlink": 0.4,
    "fsync": 6,
}  # fmt: skip


async def _errno_of(call):
    try:
        await call
    except FsError as e:
        return e.errno
    return 0
