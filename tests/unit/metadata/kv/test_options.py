"""The options of KV requests."""

import pytest

from dfs.errors import InvalidArgument
from dfs.metadata.kv.quorum import DEFAULTS, QuorumOptions
from dfs.metadata.kv.routing import parse_options


def fields(options):
    return {name: getattr(options, name) for name in QuorumOptions.__slots__}


def test_options_with_only_a_request_id_match_the_constructor():
    request = bytes(range(16))
    assert fields(parse_options({"request": request})) == fields(
        QuorumOptions({"request": request})
    )
    assert parse_options({}) is DEFAULTS
    assert parse_options(None) is DEFAULTS
    assert fields(parse_options({"request": request, "w": 3})) == fields(
        QuorumOptions({"request": request, "w": 3})
    )


@pytest.mark.parametrize(
    "given", [{"request": b"short"}, {"request": 16 * "x"}, {"w": -1}, {"x": 1}, 5]
)
def test_invalid_options_are_refused(given):
    with pytest.raises(InvalidArgument):
        parse_options(given)
