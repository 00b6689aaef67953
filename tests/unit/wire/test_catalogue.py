"""The catalogue of requests: what it lets through, what it refuses, and that it is complete."""

import functools
import importlib
import pkgutil
import re
from pathlib import Path
from typing import NamedTuple

import pytest

from dfs.errors import InvalidArgument
from dfs.wire import catalogue, methods
from dfs.wire.catalogue import CHECKS, DECLARATIONS, METHODS
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import ANYBODY, Method, Permission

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


@functools.cache
def sources():
    """The text of each file of the product, without the simulator and the declarations."""
    files = (
        f for top in ("dfs", "metadata", "chunkserver", "fuse") for f in (ROOT / top).rglob("*.py")
    )
    names = (str(file.relative_to(ROOT)) for file in files)
    excluded = ("dfs/testing/", "dfs/wire/methods/")
    return {name: (ROOT / name).read_text() for name in names if not name.startswith(excluded)}


def declared():
    """Each declaration, by the name under which the product refers to it."""
    found = {}
    for module in pkgutil.iter_modules(methods.__path__):
        for name, value in vars(
            importlib.import_module(f"{methods.__name__}.{module.name}")
        ).items():
            if isinstance(value, Method):
                found[f"{module.name}.{name}"] = value
    return found


def test_the_catalogue_has_each_declaration_once():
    assert sorted(method.name for method in declared().values()) == sorted(DECLARATIONS)


def test_each_declaration_is_used():
    used = {
        name for text in sources().values() for name in re.findall(r"\b[a-z]+_rpc\.[A-Z_]+\b", text)
    }
    assert declared().keys() - used == set()


def test_the_product_calls_no_method_by_name():
    """mypy checks neither such a name nor its tuple."""
    services = {name.partition(".")[0] for name in DECLARATIONS}
    by_name = re.compile(rf'"(?:{"|".join(services)})\.[a-z]+"|rpc\.(?:call|request|cast)\b')
    found = {name for name, text in sources().items() if by_name.search(text)}
    assert found == {"dfs/rpc/calls.py", "dfs/auth/audit.py"}  # Its docstring shows a logged line.


def test_each_request_has_the_field_that_its_permission_concerns():
    for method in DECLARATIONS.values():
        fields = method.request.hints.keys()
        if method.needs in (Permission.READ, Permission.WRITE, Permission.HISTORY):
            assert len(fields & {"volume", "volumes"}) == 1, method
        if method.needs in (Permission.READ_KEY, Permission.WRITE_KEY):
            assert len(fields & {"key", "prefix"}) == 1, method


def test_the_field_that_marks_a_forwarded_request_is_the_last():
    """Clients leave it out, and a forwarding node replaces the last field."""
    for method in DECLARATIONS.values():
        earlier_fields = list(method.request.hints)[:-1]
        assert not {"hops", "forwarded"}.intersection(earlier_fields), method


def test_a_field_without_a_check_is_refused():
    class Unchecked(NamedTuple):
        size: int

    method = Method("node.new", Unchecked, NO_FIELDS, senders=ANYBODY, repeatable=True)
    with pytest.raises(TypeError, match=r"`size` of node\.new has no check"):
        method.argument_types()


def test_the_reference_page_matches_the_catalogue():
    _notice, _, page = (ROOT / "docs/reference/rpc.md").read_text().partition("\n\n")
    assert page == catalogue.page(), "run python tests/manual/generate.py"
    assert METHODS.keys() == catalogue.ROOMS.keys()
