"""Where an append goes when the kernel has an old size."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dfs.fuse.cache.pages.appends import AppendTracker
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.handles import OpenInodes

INO, THREAD, HANDLE = 7, 5, 3


class File:
    """One file, which also records the invalidations for the kernel."""

    def __init__(self, data):
        self.data, self.invalidated, self.more = bytearray(data), 0, []
        self.session = SimpleNamespace(has_peers=True, exclusive=False)

    async def append(self, handle, data, *, at, more):
        assert at == -1
        self.more.append(more)
        await self.write(handle, len(self.data), data)
        return len(self.data) - len(data)

    async def write(self, _handle, offset, data, cached=False):
        self.data[offset : offset + len(data)] = data
        return len(data)

    def queue_inode(self, _ino):
        self.invalidated += 1


async def test_a_stale_size_that_reaches_the_kernel_late_overwrites_nothing():
    file, sizes, inodes = File(b"by others"), StaleSizes(), OpenInodes()
    appends = AppendTracker(file, inodes, sizes, file)
    sizes.changed(INO)
    sizes.expect_reopen(THREAD, INO)
    sizes.looked_up(THREAD, INO)
    assert sizes.take_retry(THREAD, INO)
    assert INO not in sizes  # the kernel got the new size, but another thread undid that
    inodes.opened(HANDLE, INO)
    appends.opened(HANDLE, INO)
    await appends.write(HANDLE, 0, b"+1")
    await appends.write(HANDLE, 2, b"+2")
    assert file.data == b"by others+1+2"
    appends.size_reported(INO, 13)
    await appends.write(HANDLE, 4, b"+3")  # and again
    assert file.data == b"by others+1+2+3"
    assert file.invalidated == 3
    assert INO in sizes  # so that the next open fetches the size again


async def test_a_size_that_the_kernel_got_during_an_append_is_the_end_for_the_next_one():
    file, inodes = File(b"by others"), OpenInodes()
    appends = AppendTracker(file, inodes, StaleSizes(), file)
    inodes.opened(HANDLE, INO)
    appends.opened(HANDLE, INO)
    appends.size_reported(INO, 9)  # the kernel has already chosen offset 0 for the first append
    await appends.write(HANDLE, 0, b"+1")
    await appends.write(HANDLE, 9, b"+2")
    assert file.data == b"by others+1+2"


async def test_after_o_append_is_cleared_writes_use_their_offset():
    file, inodes = File(b"12345"), OpenInodes()
    appends = AppendTracker(file, inodes, StaleSizes(), file)
    inodes.opened(HANDLE, INO)
    appends.opened(HANDLE, INO)
    await appends.write(HANDLE, 5, b"6")
    await appends.write(HANDLE, 0, b"0")
    await appends.write(HANDLE, 6, b"7")
    assert file.data == b"0234567"
    assert not file.invalidated


async def test_pages_in_the_wrong_place_are_gone_before_a_close_is_answered():
    file, inodes = File(b"12345"), OpenInodes()
    waited = []

    async def wait_inode(ino):
        waited.append(ino)

    file.wait_inode = wait_inode
    appends = AppendTracker(file, inodes, StaleSizes(), file)
    inodes.opened(HANDLE, INO)
    appends.opened(HANDLE, INO)
    await appends.write(HANDLE, 5, b"6")
    await appends.drop_misplaced_pages(HANDLE)
    assert not waited
    appends.moved(INO)
    await appends.drop_misplaced_pages(HANDLE)
    await appends.drop_misplaced_pages(HANDLE)
    assert waited == [INO]


async def test_where_the_kernel_marks_appends_nothing_has_to_be_guessed():
    file, inodes = File(b"12345"), OpenInodes()
    appends = AppendTracker(file, inodes, StaleSizes(), file)
    inodes.opened(HANDLE, INO)
    appends.set_flags(HANDLE, os.O_APPEND)  # it was given by fcntl
    await appends.write(HANDLE, 1, b"6")
    appends.set_flags(HANDLE, os.O_APPEND)
    await appends.write(HANDLE, 0, b"7")
    appends.set_flags(HANDLE, 0)
    await appends.write(HANDLE, 7, b"8")
    await appends.write(HANDLE, 0, b"0")
    assert file.data == b"02345678"
    file.session.exclusive = True
    appends.set_flags(HANDLE, os.O_APPEND)
    assert not appends


async def test_a_request_that_ends_with_a_page_may_be_the_first_of_several():
    file, inodes = File(b"12345"), OpenInodes()
    appends = AppendTracker(file, inodes, StaleSizes(), file)
    inodes.opened(HANDLE, INO)
    appends.opened(HANDLE, INO)
    await appends.write(HANDLE, 5, bytes(4091))
    await appends.write(HANDLE, 4096, b"6")
    assert file.more == [True, False]


@pytest.mark.parametrize(("length", "more"), [(4096, False), (8192, False), (128 << 10, True)])
async def test_whole_pages_are_a_complete_write_unless_they_fill_a_request(length, more):
    file, inodes = File(bytes(4096)), OpenInodes()
    appends = AppendTracker(file, inodes, StaleSizes(), file)
    inodes.opened(HANDLE, INO)
    appends.opened(HANDLE, INO)
    await appends.write(HANDLE, 4096, bytes(length))
    assert file.more == [more]


@pytest.mark.parametrize(("flags", "more"), [(0, False), (os.O_DIRECT, True)])
async def test_a_long_direct_append_may_continue_within_a_page(flags, more):
    file, inodes = File(b">"), OpenInodes()
    appends = AppendTracker(file, inodes, StaleSizes(), file)
    inodes.opened(HANDLE, INO)
    appends.set_flags(HANDLE, os.O_APPEND | flags)
    await appends.write(HANDLE, 1, bytes(128 << 10))
    assert file.more == [more]


def test_the_writer_of_a_file_is_known_until_its_handle_is_closed():
    file, inodes = File(b""), OpenInodes()
    appends = AppendTracker(file, inodes, StaleSizes(), file)
    inodes.opened(HANDLE, INO)
    appends.set_flags(HANDLE, os.O_APPEND, 5)
    assert (appends.writer_of(INO), appends.writer_of(INO + 1)) == (5, 0)
    appends.released(HANDLE)
    assert appends.writer_of(INO) == 0


def test_a_file_with_local_and_remote_appends_is_opened_without_kernel_caching():
    """The kernel does not accept a new size during an append."""
    file = File(b"")
    appends = AppendTracker(file, OpenInodes(), StaleSizes(), file)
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
