"""Where an append goes when the kernel has an old size."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dfs.fuse.cache.pages.appends import AppendTracker
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.handles import OpenInodes
from dfs.fuse.protocol import UNCACHED, InitFeature

INO, THREAD, HANDLE = 7, 5, 3
APPEND = os.O_WRONLY | os.O_APPEND


class File:
    """One file of a mount with peers, which also records the invalidations for the kernel."""

    def __init__(self, data, features=lambda: InitFeature(0)):
        self.data, self.invalidated, self.more = bytearray(data), 0, []
        self.session = SimpleNamespace(has_peers=True, exclusive=False)
        self.kernel_times = False
        self.files = self.handles = Mock(file=lambda _handle: SimpleNamespace(file=self))
        self.sizes = StaleSizes()
        inodes = OpenInodes()
        inodes.opened(HANDLE, INO)
        self.appends = AppendTracker(self, inodes, self.sizes, self, features)

    @property
    def known_end(self):
        return len(self.data)

    async def append(self, _handle, data, *, at, more):
        assert at == -1
        self.more.append(more)
        self.data += data
        return len(self.data) - len(data)

    async def request(self, offset, data, flags=APPEND):
        """Serve a WRITE as the handler does. pyfuse3 passes no `flags`."""
        if flags is not None:
            self.appends.set_flags(HANDLE, flags)
        if self.appends.is_append(HANDLE, offset, flags):
            await self.appends.write(HANDLE, offset, data, flags or 0)
        else:
            self.data[offset : offset + len(data)] = data
            self.appends.ends.written(INO, offset + len(data))

    def queue_inode(self, _ino):
        self.invalidated += 1


def on_pyfuse3(data):
    file = File(data, features=None)
    file.appends.opened(HANDLE, INO)
    return file


async def test_a_stale_size_that_reaches_the_kernel_late_overwrites_nothing():
    file = on_pyfuse3(b"by others")
    sizes = file.sizes
    sizes.changed(INO)
    sizes.expect_reopen(THREAD, INO)
    sizes.looked_up(THREAD, INO)
    assert sizes.take_retry(THREAD, INO)
    assert INO not in sizes  # the kernel got the new size, but another thread undid that
    await file.request(0, b"+1", None)
    await file.request(2, b"+2", None)
    assert file.data == b"by others+1+2"
    file.appends.ends.reported(INO, 13)
    await file.request(4, b"+3", None)  # and again
    assert file.data == b"by others+1+2+3"
    assert file.invalidated == 3
    assert INO in sizes  # so that the next open fetches the size again


async def test_a_size_that_the_kernel_got_during_an_append_is_the_end_for_the_next_one():
    file = on_pyfuse3(b"by others")
    file.appends.ends.reported(
        INO, 9
    )  # the kernel has already chosen offset 0 for the first append
    await file.request(0, b"+1", None)
    await file.request(9, b"+2", None)
    assert file.data == b"by others+1+2"


async def test_after_o_append_is_cleared_writes_use_their_offset():
    file = on_pyfuse3(b"12345")
    await file.request(5, b"6", None)
    await file.request(0, b"0", None)
    await file.request(6, b"7", None)
    assert file.data == b"0234567"
    assert not file.invalidated


async def test_where_the_kernel_marks_appends_nothing_has_to_be_guessed():
    file = File(b"12345")
    await file.request(1, b"6")  # The flag was given by fcntl.
    await file.request(0, b"7")
    await file.request(7, b"8", os.O_WRONLY)
    await file.request(0, b"0", os.O_WRONLY)
    assert file.data == b"02345678"
    file.session.exclusive = True
    file.appends.set_flags(HANDLE, os.O_APPEND)
    assert not file.appends


@pytest.mark.parametrize(
    ("start", "length", "flags", "more"),
    [
        (5, 4091, 0, True),
        (4096, 1, 0, False),
        (4096, 4096, 0, False),
        (4096, 8192, 0, False),
        (4096, 128 << 10, 0, True),
        (1, 128 << 10, 0, False),
        (5, 4091, UNCACHED, False),
        (1, 128 << 10, UNCACHED, False),
        (1, (1 << 20) - 32, UNCACHED, True),
    ],
)
async def test_a_request_may_continue_only_where_the_kernel_splits(start, length, flags, more):
    file = File(bytes(start))
    await file.request(start, bytes(length), APPEND | flags)
    assert file.more == [more]


@pytest.mark.parametrize(
    ("flags", "features", "is_uncached"),
    [
        (APPEND, InitFeature(0), True),
        (APPEND | os.O_DIRECT, InitFeature(0), False),
        (os.O_WRONLY, InitFeature.DIRECT_IO_ALLOW_MMAP, False),
        (os.O_RDONLY | os.O_APPEND, InitFeature.DIRECT_IO_ALLOW_MMAP, False),
        (os.O_RDWR | os.O_APPEND, InitFeature(0), False),
        (os.O_RDWR | os.O_APPEND, InitFeature.DIRECT_IO_ALLOW_MMAP, True),
    ],
)
def test_an_appending_handle_is_uncached_unless_it_would_refuse_mappings(
    flags, features, is_uncached
):
    assert File(b"", lambda: features).appends.bypasses_cache(flags) == is_uncached


def test_the_writer_of_a_file_is_known_until_its_handle_is_closed():
    appends = File(b"").appends
    appends.set_flags(HANDLE, os.O_APPEND, 5)
    assert (appends.writer_of(INO), appends.writer_of(INO + 1)) == (5, 0)
    appends.released(HANDLE)
    assert appends.writer_of(INO) == 0


def test_a_file_with_local_and_remote_appends_is_contested():
    """The kernel does not accept a new size during an append."""
    file = File(b"")
    appends = file.appends
    assert not appends.contested(INO)
    appends.opened(HANDLE, INO)
    assert appends.contested(INO)
    file.session.has_peers = False
    assert not appends.contested(INO)
    file.session.has_peers = True
    appends.released(HANDLE)
    assert not appends.contested(INO)


@pytest.mark.parametrize(("writer", "closer", "ends"), [(5, 5, True), (5, 6, False), (0, 0, False)])
def test_only_a_call_of_the_writer_proves_that_an_append_is_complete(writer, closer, ends):
    fs, inodes = Mock(), OpenInodes()
    appends = AppendTracker(fs, inodes, StaleSizes(), Mock())
    fs.session.exclusive = False
    inodes.opened(HANDLE, INO)
    appends.set_flags(HANDLE, os.O_APPEND, writer)
    appends.note_caller(HANDLE, closer)
    assert fs.handles.file(HANDLE).end_append.called == ends
