"""The declarations describe the messages that earlier code has sent, and give the same bytes."""

from pathlib import Path
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.wire.catalogue import CHECKS, DECLARATIONS
from dfs.wire.methods import chunk_rpc
from tests.support.protocol.declared_types import mismatches

GOLDEN = Path(__file__).parents[2] / "data/rpc-messages-v1.txt"


class Recorded(NamedTuple):
    method: str
    kind: str  # "request" or "reply"
    fields: list[str]
    messages: list[bytes]

    @property
    def format(self):
        return getattr(DECLARATIONS[self.method], self.kind)


def recorded():
    found = []
    for line in GOLDEN.read_text().splitlines():
        if line.startswith(" "):
            found[-1].messages.append(bytes.fromhex(line))
        elif not line.startswith("#"):
            method, kind, *fields = line.split()
            found.append(Recorded(method, kind, fields, []))
    assert found
    return found


def test_fields_keep_their_positions_and_new_ones_are_optional():
    for each in recorded():
        assert list(each.format.hints)[: len(each.fields)] == each.fields, each.method
        assert each.format.required <= len(each.fields), each.method


def test_recorded_messages_have_their_declared_types_and_keep_their_bytes():
    for each in recorded():
        for data in each.messages:
            message = each.format.decode(unpack(data))
            assert list(mismatches(message, each.format.kind, each.method)) == []
            assert pack(each.format.encode(message)) == data, each.method
            if each.kind == "request":
                CHECKS[each.method](unpack(data))


def test_the_comparison_of_types_finds_a_wrong_field():
    reply = chunk_rpc.ChunkTouchReply(renewed=(b"yes",), cycle="1")
    found = mismatches(reply, chunk_rpc.ChunkTouchReply)
    assert [line.split()[0] for line in found] == [".renewed[]", ".cycle"]
