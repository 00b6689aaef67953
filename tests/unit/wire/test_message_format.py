"""Named messages have the bytes of plain tuples, and tolerate the lengths of other releases."""

from typing import Annotated, NamedTuple

import pytest

from dfs.base.codec import pack, unpack
from dfs.errors import RemoteProtocolError
from dfs.wire.message_format import ALWAYS_SENT, NO_FIELDS, MessageFormat


class Grown(NamedTuple):
    first: int | None
    second: int = 2
    third: Annotated[int | None, ALWAYS_SENT] = None
    fourth: int | None = None
    fifth: int | None = None


class Part(NamedTuple):
    seq: int
    note: str = ""


class Nested(NamedTuple):
    one: Part
    perhaps: Part | None
    several: tuple[Part | tuple[()], ...]


@pytest.mark.parametrize(
    ("message", "sent"),
    [
        (Grown(None), (None, 2, None)),
        (Grown(1, fourth=0), (1, 2, None, 0)),
        (Grown(1, fifth=5), (1, 2, None, None, 5)),
    ],
)
def test_only_trailing_optional_fields_are_left_out(message, sent):
    assert pack(MessageFormat(Grown).encode(message)) == pack(sent)


@pytest.mark.parametrize(
    ("received", "message"),
    [
        ((1,), Grown(1, 2, None, None, None)),
        ((1, 7, 3), Grown(1, 7, 3, None, None)),
        ((1, 7, 3, 4, 5, "of a later release"), Grown(1, 7, 3, 4, 5)),
    ],
)
def test_shorter_and_longer_messages_are_decoded(received, message):
    assert MessageFormat(Grown).decode(received)._asdict() == message._asdict()


def test_an_empty_reply_may_gain_fields():
    assert MessageFormat(NO_FIELDS).decode((1,)) == ()


@pytest.mark.parametrize("received", [(), None, b"12345"])
def test_a_message_without_its_required_fields_is_a_protocol_error(received):
    with pytest.raises(RemoteProtocolError, match=r"instead of \(first, second"):
        MessageFormat(Grown).decode(received)


def test_the_parts_of_a_message_get_their_names():
    message = MessageFormat(Nested).decode(unpack(pack(((1,), None, ((), (2, "b", "later"))))))
    assert message == Nested(Part(1), None, ((), Part(2, "b")))
    assert message.one.seq == 1
    assert message.several[1].note == "b"


def test_a_declaration_cannot_promise_names_that_the_receiver_would_not_get():
    class Hidden(NamedTuple):
        parts: dict[str, Part]

    with pytest.raises(TypeError, match="cannot restore"):
        MessageFormat(Hidden)
