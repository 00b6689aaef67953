"""A chunk goes to the disk from the memory in which it has arrived."""

import pytest

from dfs.base.buffers import PAGE, address_of
from dfs.base.record_pages import HEADROOM, MIN_DATA, allocate_body, pages_around
from dfs.chunkserver.store.records import RECORD_HEADER, aligned
from dfs.wire import frame


@pytest.mark.parametrize("kind", [frame.REQUEST, frame.REPLY])
@pytest.mark.parametrize("size", [MIN_DATA, 300 * PAGE - HEADROOM, 300 * PAGE - HEADROOM + 1])
def test_a_frame_becomes_a_record_without_the_earlier_bytes_of_its_memory(kind, size):
    decoder = frame.FrameDecoder()
    head = frame.encode(kind, 1, b"meta", size)
    decoder.next_buffer()[: frame.HEADER_SIZE] = head[: frame.HEADER_SIZE]
    decoder.received(frame.HEADER_SIZE)
    body = decoder.next_buffer()
    memory = memoryview(body.obj).cast("B")
    memory[:] = b"x" * len(memory)
    body[:] = b"meta" + b"c" * size
    ((*_, data),) = decoder.received(len(body))
    pages = pages_around(data)
    assert address_of(pages) % PAGE == 0
    assert address_of(pages) + RECORD_HEADER == address_of(data)
    assert len(pages) == aligned(RECORD_HEADER + size)
    assert bytes(pages[RECORD_HEADER:]).rstrip(b"\0") == b"c" * size


def test_no_pages_surround_other_views():
    body = allocate_body(10, MIN_DATA)
    for view in body[:-10], body[10:-1], body[11:], memoryview(bytearray(MIN_DATA)):
        assert pages_around(view) is None
