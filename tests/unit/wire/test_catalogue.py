"""The catalogue of requests: what it lets through, what it refuses, and that it is complete."""

import re
from pathlib import Path

import pytest

from dfs.errors import InvalidArgument
from dfs.wire import catalogue
from dfs.wire.catalogue import CHECKS, METHODS

ROOT = Path(__file__).parents[3]
VOLUME, CHUNK = bytes(16), bytes(32)


@pytest.mark.parametrize(
    ("method", "args"),
    [
        ("ping", ()),
        ("map.get", ()),
        ("map.get", (3,)),
        ("vol.open", (VOLUME, "rw", bytes(16), "me")),
        ("vol.open", (VOLUME, "rw", bytes(16), "me", 1)),
        ("vol.commit", (VOLUME, 1, 1, 0, 0, (), -5)),
        ("vol.watch", (VOLUME, 1, 0, 0.5)),
        ("vol.watch", (VOLUME, 1, 0, 0)),
        ("kv.put", (0, b"k", None, b"", {})),
        ("chunk.get", (CHUNK, 0, -1)),
        ("chunk.touch", ((CHUNK,), 0)),
        ("sync.totals", (1, 0, b"", None)),
    ],
)
def test_valid_requests_are_accepted(method, args):
    CHECKS[method](args)


@pytest.mark.parametrize(
    ("method", "args", "words"),
    [
        ("ping", (1,), "ping() got 1 arguments; is the caller of a newer version?"),
        ("vol.open", (VOLUME, "rw"), "vol.open(volume, mode, nonce, name, hops) is missing nonce"),
        ("vol.open", (b"v", "rw", bytes(16), ""), "volume must be 16 bytes, not b'v'"),
        ("vol.open", (VOLUME, "x", bytes(16), ""), 'mode must be "rw" or "ro" or "rwx", not \'x\''),
        (
            "vol.open",
            (VOLUME, "rw", bytes(16), "x" * 257),
            "name must be text of up to 256 characters",
        ),
        ("vol.commit", (VOLUME, 1, 0, 0, 0, (), 0), "no must be a whole number from 1, not 0"),
        (
            "vol.commit",
            (VOLUME, True, 1, 0, 0, (), 0),
            "sid must be a whole number from 0, not True",
        ),
        ("vol.watch", (VOLUME, 1, 0, -1.0), "wait must be seconds, not -1.0"),
        ("kv.get", (0, "k", {}), "key must be bytes, not 'k'"),
        ("chunk.touch", ((CHUNK, b""), 0), "chunk_ids must be a tuple of chunk ids, not"),
        ("chunk.put", (CHUNK, 1, 0), "durable must be True or False, not 1"),
    ],
)
def test_invalid_requests_are_refused_with_a_reason(method, args, words):
    with pytest.raises(InvalidArgument) as caught:
        CHECKS[method](args)
    assert words in str(caught.value)


def test_the_catalogue_has_exactly_the_methods_that_daemons_use():
    free_space = {name.partition(".")[0] for name in CHECKS if "." in name}
    named = re.compile(rf'"((?:{"|".join(free_space)})\.[a-z]+)"')
    found = {"ping", "jrnl"}
    for folder in ("metadata", "chunkserver", "dfs"):
        for file in (ROOT / folder).rglob("*.py"):
            if "testing" not in file.parts and file.name != "catalogue.py":
                found |= set(named.findall(file.read_text()))
    assert found == CHECKS.keys()


def test_the_reference_page_matches_the_catalogue():
    _notice, _, page = (ROOT / "docs/reference/rpc.md").read_text().partition("\n\n")
    assert page == catalogue.page(), "run python tests/manual/generate.py"
    assert METHODS.keys() == catalogue.ROOMS.keys()
