"""The work of one READDIRPLUS request."""

from dfs.fuse.handlers import readdir
from dfs.fuse.kernel.replies import DirectoryPage
from tests.unit.client.support import filesystem, new_leader
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers


async def test_a_large_buffer_is_filled_by_small_reads(monkeypatch):
    monkeypatch.setattr(readdir, "WITH_ATTRIBUTES", 4)
    async with filesystem(new_leader()) as fs:
        names = [b"name-%d" % n for n in range(10)]
        for name in names:
            await fs.symlink(1, name, b"target")
        real, sizes = fs.readdir, []

        async def counted(*args):
            sizes.append(len(entries := await real(*args)))
            return entries

        monkeypatch.setattr(fs, "readdir", counted)
        operations, page = handlers(fs, RecordingInvalidator()), DirectoryPage(1 << 20)
        monkeypatch.setattr("dfs.fuse.cache.validity.CacheValidity.caches_entries", lambda *_: True)
        await operations.readdir(await operations.opendir(1, None), 0, page)
        assert max(sizes) == 4
        assert all(b"".join(page.parts).count(name) == 1 for name in names)
