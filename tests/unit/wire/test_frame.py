"""The frame format: golden bytes, limits, large frames, and broken headers."""

from pathlib import Path
from typing import NamedTuple

import pytest

from dfs.errors import LocalProtocolError, RemoteProtocolError, WrongVersion
from dfs.wire import frame
from dfs.wire.frame import (
    CAST,
    DIRECT,
    ERROR,
    HEADER_SIZE,
    HELLO,
    REPLY,
    REQUEST,
    FrameDecoder,
    encode,
)


class Frame(NamedTuple):
    """The fields of a frame, in the order in which the decoder returns them."""

    kind: int
    stream: int = 0
    priority: int = 0
    epoch: int = 0
    deadline: int = 0
    meta: bytes | None = b""  # None if the frame was discarded
    data: bytes = b""


GOLDEN = Path(__file__).parents[2] / "data" / "frames-v1.txt"
FRAMES = {
    "hello": Frame(HELLO, meta=b"\x94\x01\xc4\x01c\xa1n\xc4\x00"),
    "request": Frame(
        REQUEST, stream=7, priority=1, epoch=12, deadline=2500, meta=b"\x92\xa4ping\x90"
    ),
    "put": Frame(
        REQUEST,
        stream=2**40,
        priority=2,
        epoch=2**33,
        deadline=60_000,
        meta=b"\x92\xa9chunk.put\x91\xc4\x02id",
        data=b"data",
    ),
    "reply": Frame(REPLY, stream=7, priority=1, meta=b"\x91\x2a", data=b"0123456789"),
    "error": Frame(ERROR, stream=8, meta=b"\x93\x02\xa4gone\x90"),
    "cast": Frame(CAST, priority=3, deadline=1, meta=b"\x92\xa4jrnl\x90"),
}


def encoded(fields):
    kind, stream, priority, epoch, deadline, meta, data = fields
    head = encode(kind, stream, meta, len(data), priority=priority, epoch=epoch, deadline=deadline)
    return head + data


def feed(decoder, raw, step=1 << 20):
    """Everything that comes out, with meta and data as bytes."""
    out = []
    at = 0
    while at < len(raw):
        buffer = decoder.next_buffer()
        n = min(len(buffer), len(raw) - at, step)
        buffer[:n] = raw[at : at + n]
        at += n
        for *rest, meta, data in decoder.received(n):
            out.append((*rest, None if meta is None else bytes(meta), bytes(data)))
    return out


def test_golden_frames():
    lines = [line.split() for line in GOLDEN.read_text().splitlines() if line[:1] not in ("", "#")]
    golden = {name: bytes.fromhex(text) for name, text in lines}
    assert golden == {name: encoded(fields) for name, fields in FRAMES.items()}
    assert feed(FrameDecoder(), b"".join(golden.values())) == list(FRAMES.values())


@pytest.mark.parametrize("step", [1, 7, 1000, 1 << 20])
def test_frames_of_all_sizes_in_pieces_of_all_sizes(step):
    sizes = [0, 1, 4096, DIRECT - HEADER_SIZE, DIRECT, frame.SCRATCH, 200_000]
    if step == 1:
        sizes = sizes[:5]
    sent = [
        Frame(
            REQUEST,
            stream=i,
            priority=i % 4,
            deadline=5,
            meta=b"m" * (i + 1),
            data=bytes([i]) * size,
        )
        for i, size in enumerate(sizes + sizes[::-1])
    ]
    assert feed(FrameDecoder(), b"".join(encoded(f) for f in sent), step) == sent


def test_large_meta():
    sent = [Frame(REPLY, stream=3, meta=b"m" * 300_000)]
    assert feed(FrameDecoder(), encoded(sent[0]), step=50_000) == sent


def test_a_large_frame_is_received_into_its_own_buffer():
    decoder = FrameDecoder()
    raw = encoded(Frame(REPLY, stream=1, meta=b"meta", data=b"x" * 100_000))
    decoder.next_buffer()[:50] = raw[:50]
    assert decoder.received(50) == []
    body_size = len(b"meta") + 100_000
    assert decoder.waiting == body_size
    kind, *_ = decoder.head
    assert kind == REPLY
    buffer = decoder.next_buffer()
    arrived = 10  # of the 50 bytes, after the header
    assert len(buffer) == body_size - arrived  # no room for any of the next frame
    assert decoder.waiting == 0
    buffer[:] = raw[50:]
    ((*_, data),) = decoder.received(len(buffer))
    assert data.obj is buffer.obj


def test_discarded_frames_keep_the_stream_in_step():
    decoder = FrameDecoder()
    big = encoded(
        Frame(
            REQUEST, stream=5, priority=2, epoch=9, deadline=100, meta=b"meta", data=b"x" * 500_000
        )
    )
    after = encoded(Frame(REQUEST, stream=6, meta=b"m"))
    decoder.next_buffer()[:100] = big[:100]
    decoder.received(100)
    assert decoder.waiting
    decoder.discard()
    assert feed(decoder, big[100:] + after) == [
        Frame(REQUEST, stream=5, priority=2, epoch=9, deadline=100, meta=None),
        Frame(REQUEST, stream=6, meta=b"m"),
    ]


def test_limits_are_checked_before_allocation():
    decoder = FrameDecoder(max_meta=100, max_data=1000)
    feed(decoder, encoded(Frame(REQUEST, stream=1, meta=b"m" * 100, data=b"d" * 1000)))
    for meta, data in [(101, 0), (0, 1001), (2**32 - 1, 2**32 - 1)]:
        fresh = FrameDecoder(max_meta=100, max_data=1000)
        version = stream = 1
        crc = priority = flags = reserved = epoch = deadline = 0
        raw = frame._PREFIX.pack(frame.MAGIC, version, REQUEST, crc)
        raw += frame._REST.pack(priority, flags, reserved, stream, epoch, deadline, meta, data)
        with pytest.raises(RemoteProtocolError, match="over the limits"):
            feed(fresh, raw)
        assert fresh.waiting == 0


def test_outgoing_frames_obey_the_limits():
    with pytest.raises(LocalProtocolError, match="in parts"):
        encode(REQUEST, 1, b"", frame.MAX_DATA + 1)
    with pytest.raises(LocalProtocolError):
        encode(REQUEST, 1, b"", priority=4)


@pytest.mark.parametrize(
    ("offset", "value", "text"),
    [
        (0, b"GE", "not the start of a frame"),  # magic
        (3, b"\x00", "invalid frame"),  # kind
        (3, b"\x63", "invalid frame"),  # kind
        (8, b"\x04", "invalid frame"),  # priority
        (9, b"\x01", "invalid frame"),  # flags
        (11, b"\x01", "invalid frame"),  # reserved
        (15, b"\xee", "checksum"),  # stream
        (4, b"\x01\x02", "checksum"),  # CRC
        (40, b"?", "checksum"),  # meta
    ],
)
def test_broken_headers(offset, value, text):
    good = encoded(FRAMES["request"])
    bad = good[:offset] + value + good[offset + len(value) :]
    with pytest.raises(RemoteProtocolError, match=text):
        feed(FrameDecoder(), bad)
    # Frames before it still come out; then the decoder is over.
    decoder = FrameDecoder()
    assert len(feed(decoder, good + good + bad)) == 2
    for _ in range(2):
        with pytest.raises(RemoteProtocolError, match=text):
            decoder.next_buffer()
    with pytest.raises(RemoteProtocolError):
        decoder.eof()


def test_a_large_frame_is_checked_too():
    raw = bytearray(encoded(Frame(REPLY, stream=1, meta=b"meta", data=b"x" * 100_000)))
    raw[HEADER_SIZE + 1] ^= 1  # in the meta
    with pytest.raises(RemoteProtocolError, match="checksum"):
        feed(FrameDecoder(), bytes(raw), step=30_000)


def test_another_version():
    good = encoded(FRAMES["request"])
    newer = good[:2] + b"\x02" + good[3:]  # Byte 2 is the version.
    with pytest.raises(WrongVersion, match="same release"):
        feed(FrameDecoder(), newer)
    decoder = FrameDecoder()
    feed(decoder, good)
    with pytest.raises(RemoteProtocolError):
        feed(decoder, newer)


def test_truncation():
    raw = encoded(Frame(REPLY, stream=1, meta=b"meta", data=b"x" * 50_000))
    for cut in (0, 1, HEADER_SIZE, 20_000, len(raw) - 1, len(raw)):
        decoder = FrameDecoder()
        feed(decoder, raw[:cut])
        if cut in (0, len(raw)):
            decoder.eof()
        else:
            with pytest.raises(RemoteProtocolError, match="inside a frame"):
                decoder.eof()
