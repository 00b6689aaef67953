"""The FUSE handlers, with a recorder in place of the kernel."""

from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.cache.pages.overtaken_writes import OvertakenWrites
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.kernel import replies


class RecordingInvalidator:
    """An `Invalidator` that only records its calls."""

    can_prune = False
    activity = 0

    def __init__(self):
        self.inodes, self.entries = [], []
        self.overtaken = OvertakenWrites()

    def queue_inode(self, ino):
        self.inodes.append(ino)

    def queue_entry(self, parent, name):
        self.entries.append((parent, name))

    def queue_all_entries(self, names):
        self.entries += names

    def can_expire(self):
        return True

    def prune(self, inos):
        pass

    def forget(self, ino):
        pass

    def expire_attributes(self, ino):
        self.inodes.append(ino)

    def is_current(self, ino):
        return True

    async def wait_inode(self, ino):
        return True

    async def extend(self, ino, size):
        pass

    async def write_back(self, ino, timeout):
        return True

    async def drop_exactly(self, ino, start, end):
        await self.drop_written(ino, start, end)

    async def drop_written(self, ino, start, end):
        return True

    async def wait_current(self, ino, timeout=1.0):
        return True

    def expire(self, names):
        self.entries += names


def handlers(fs, invalidator, kind=Operations, *, cache=(), **options):
    """Return handlers without a transport; `cache` has the options of the `KernelCache`."""
    kernel_cache = KernelCache(fs, invalidator, **dict(cache))
    return kind(fs, kernel_cache, replies.FORMS, **options)
