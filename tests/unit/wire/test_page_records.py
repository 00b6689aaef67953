"""The parsers of a lane's records accept any cutting of the stream, and any garbage."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.errors import RemoteProtocolError
from dfs.wire.page_records import (
    MAX_RANGE,
    MAX_REPLY,
    REPLY_HEAD,
    REQUEST,
    PageReplyParser,
    PageRequestParser,
)

GOLDEN = Path(__file__).parents[2] / "data/page-records-v1.txt"
ASKED, ANSWERED, DECLINED = map(bytes.fromhex, GOLDEN.read_text().splitlines()[1:])


def parse(parser, data, step):
    try:
        return [r for at in range(0, len(data), step) for r in parser.feed(data[at : at + step])]
    except RemoteProtocolError:
        return None


@pytest.mark.parametrize("step", [1, 13, 1000])
def test_golden_records(step):
    assert parse(PageRequestParser(), 2 * ASKED, step) == 2 * [(7, bytes(range(32)), 65536, 8192)]
    assert parse(PageReplyParser(), ANSWERED + DECLINED, step) == [(7, b"page"), (8, b"")]


def test_impossible_lengths_are_refused_at_once():
    for length in 0, MAX_RANGE + 1:
        with pytest.raises(RemoteProtocolError):
            PageRequestParser().feed(REQUEST.pack(0, bytes(32), 0, length))
    with pytest.raises(RemoteProtocolError):
        PageReplyParser().feed(REPLY_HEAD.pack(0, MAX_REPLY + 1))


@given(st.lists(st.sampled_from([ASKED, ANSWERED, DECLINED]) | st.binary()), st.integers(1, 99))
def test_garbage_is_refused_or_parsed_alike_however_it_is_cut(parts, step):
    data = b"".join(parts)
    for parser in PageRequestParser, PageReplyParser:
        assert parse(parser(), data, step) == parse(parser(), data, len(data) + 1)
