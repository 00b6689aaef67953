"""The stream of `dfs send`: its golden file, and the handling of invalid streams."""

from dataclasses import replace

import pytest

from dfs.base.codec import pack
from dfs.chunks import format as chunks
from dfs.client.backup import format as stream
from dfs.client.backup.checking import check
from dfs.client.backup.format import MAGIC, Cut, PartEnd, StreamChunk, StreamHead, StreamWriter
from dfs.errors import Corrupt, WrongVersion
from dfs.volume import items
from tests.unit.client.backup.stream_samples import (
    CHUNK_ID,
    ENCODED,
    FIRST,
    GOLDEN,
    HEAD,
    SALT,
    SECOND,
)
from tests.unit.client.backup.streams import reading


def last_key(batch):
    key, _value = batch[-1]
    return key


def joined(*written):
    return b"".join(bytes(buffer) for buffers in written for buffer in buffers)


def two_parts():
    one = StreamWriter()
    two = StreamWriter()
    return joined(
        one.head(HEAD),
        one.chunk(CHUNK_ID, b"".join(ENCODED)),
        one.items(FIRST),
        one.end(last=False),
        two.head(replace(HEAD, part=2, after=last_key(FIRST))),
        two.items(SECOND),
        two.end(last=True),
    )


async def frames(data):
    reader = reading(data)
    found = []
    while not (found and isinstance(found[-1], PartEnd) and found[-1].last):
        found.append(await reader.next())
    return found


async def test_the_golden_stream_is_written_and_read():
    assert two_parts() == GOLDEN.read_bytes()
    head, chunk, first, end, again, second, last = await frames(GOLDEN.read_bytes())
    assert head == HEAD
    assert isinstance(chunk, StreamChunk)
    assert chunks.decode(chunk.encoded, chunk.chunk_id) == b"snow " * 100
    assert (first, second) == (FIRST, SECOND)
    assert end == PartEnd(last=False, chunks=1, items=1, key=last_key(FIRST))
    assert last == PartEnd(last=True, chunks=0, items=2, key=last_key(SECOND))
    assert (again.part, again.after) == (2, last_key(FIRST))


def paged_part():
    writer = StreamWriter()
    chunk_id, encoded = chunks.encode(b"snow", SALT, paged=True)
    head = writer.head(HEAD, paged=True)
    return joined(head, writer.chunk(chunk_id, b"".join(encoded)), writer.end(last=True))


async def test_the_golden_stream_of_version_3_is_written_and_read():
    golden = GOLDEN.with_name("backup-v3.bin").read_bytes()
    assert paged_part() == golden
    _, chunk, _ = await frames(golden)
    assert chunks.decode(chunk.encoded, chunk.chunk_id) == b"snow"


async def test_every_byte_that_changes_is_found():
    data = two_parts()
    for at in range(len(data)):
        damaged = bytearray(data)
        damaged[at] ^= 1 << at % 8
        with pytest.raises((Corrupt, WrongVersion)):
            await frames(damaged)


@pytest.mark.full
async def test_every_truncation_is_detected():
    data = two_parts()
    for at in range(1, len(data)):
        with pytest.raises(Cut, match=f"ends after {at} bytes"):
            await frames(data[:at])


async def test_frames_that_are_left_out_or_exchanged_are_found():
    one = StreamWriter()
    head = joined(one.head(HEAD))
    first = joined(one.items(FIRST))
    second = joined(one.items(SECOND))
    end = joined(one.end(last=True))
    assert len(await frames(head + first + second + end)) == 4
    for damaged in (
        head + second + end,
        head + first + end,
        head + second + first + end,
        head + first + first + second + end,
        first + second + end,
    ):
        with pytest.raises(Corrupt):
            await frames(damaged)


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"", "it is empty"),
        (b"PK\3\4" + bytes(100), "not a `dfs send` stream"),
        (two_parts().replace(b"\n", b"\r\n"), "ssh -T"),
    ],
)
async def test_input_that_is_not_a_stream_is_refused(data, expected):
    with pytest.raises(Corrupt, match=expected):
        await frames(data)


async def test_trailing_data_is_detected():
    golden = GOLDEN.read_bytes()
    head, found = await check(reading(golden))
    assert (head, found.items) == (HEAD, 3)
    for more in (b"x", golden):
        with pytest.raises(Corrupt, match=f"after the end of the stream, at byte {len(golden)}"):
            await check(reading(golden + more))


async def test_a_newer_version_is_named():
    data = bytearray(two_parts())
    data[len(MAGIC) + 1] = 4
    with pytest.raises(WrongVersion, match="version 4, but this program reads up to 3"):
        await frames(data)


async def test_keys_of_a_later_head_are_ignored():
    writer = StreamWriter()
    writer.head(HEAD)
    body = {"colour": "blue", "salt": SALT, "root": b""}
    writer._proof = stream.START.pack(MAGIC, stream.VERSION)
    data = joined([writer._proof], writer._frame(stream.HEAD, pack(body)))
    assert await reading(data).head() == StreamHead(salt=SALT, root=b"")


@pytest.mark.parametrize(
    "changed",
    [
        (),
        ((items.inode_key(5),),),
        ((5, None),),
        ((b"short", None),),
        ((items.inode_key(5), b"no value"),),
        ((items.inode_key(5), None), (items.inode_key(5), None)),
        ((items.inode_key(5), None), (items.inode_key(4), None)),
        ((items.volume_key(b"photos"), None),),
        ((items.xattr_key(items.REGISTRY_INO, b"dfs.receiving"), None),),
        ((items.extent_key(5, 0), items.encode_chunk(10, b"i" * 32, 0, chunk_length=5)),),
    ],
)
async def test_invalid_items_are_refused(changed):
    writer = StreamWriter()
    data = joined(writer.head(HEAD), writer._frame(stream.ITEMS, pack(changed)))
    with pytest.raises(Corrupt, match="damaged at byte"):
        await frames(data)


@pytest.mark.parametrize(
    "head",
    [
        replace(HEAD, salt=b"short"),
        replace(HEAD, root=b"short"),
        replace(HEAD, base="text"),
        replace(HEAD, volume=5),
        replace(HEAD, size=-1),
        replace(HEAD, part=1 << 63),
        replace(HEAD, params=()),
    ],
)
async def test_invalid_heads_are_refused(head):
    with pytest.raises(Corrupt):
        await reading(joined(StreamWriter().head(head))).head()


async def test_no_memory_is_allocated_for_the_claimed_size_of_a_frame():
    answers = (stream.START.pack(MAGIC, 1), b"\xff\xff\xff\xff\1")  # then a frame's size and kind
    asked = []

    async def read(length):
        asked.append(length)
        return answers[len(asked) - 1]

    with pytest.raises(Corrupt, match="kind 1 with 4294967295 bytes"):
        await stream.StreamReader(read, "test", None).next()
    assert max(asked) < 100


async def test_a_chunk_of_another_volume_is_refused():
    other, encoded = chunks.encode(b"rain", b"another salt ..!")
    writer = StreamWriter()
    data = joined(writer.head(HEAD), writer.chunk(other, b"".join(encoded)))
    with pytest.raises(Corrupt, match="another volume"):
        await frames(data)


def test_the_end_is_found_from_the_end_of_a_file():
    data = two_parts()
    assert PartEnd.of_tail(data[-stream.TAIL :]) == PartEnd(
        last=True, chunks=0, items=2, key=last_key(SECOND)
    )
    assert PartEnd.of_tail(data[-stream.TAIL - 1 : -1]) is None
    assert PartEnd.of_tail(b"") is None


def test_a_stream_may_have_the_receipts_of_a_site():
    stream.check_items(((items.SITE_KEYS + b"turn", items.encode_xattr(b"1")),), b"")
