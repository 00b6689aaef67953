"""Mappings of users' and groups' numbers."""

import pytest

from dfs.base.idmap import LAST, IdMap
from dfs.errors import ConfigError


def test_ids_are_mapped_in_both_directions():
    ids = IdMap.parse(["1000:2000", "0:100000:10", "100000:0"])
    pairs = {1000: 2000, 0: 100000, 9: 100009, 100000: 0, 10: 10, 1001: 1001}
    assert {here: ids.inward(here) for here in pairs} == pairs
    assert all(ids.outward(there) == here for here, there in pairs.items())
    assert ids
    assert not IdMap()
    assert IdMap.parse([f"0:0:{LAST + 1}"]).inward(LAST) == LAST


@pytest.mark.parametrize(
    "texts",
    [
        *(["1000"], ["1:2:3:4"], ["a:1"], ["-1:2"], ["1:2:"], ["1:2:0"], [""], ["²:1"]),
        *([f"{LAST + 1}:1"], [f"1:{LAST}:2"]),
        *(["1:5", "1:6"], ["1:5", "2:5"], ["1:10:5", "5:20"], ["9:10:5", "1:12"]),
    ],
)
def test_invalid_mappings_are_refused(texts):
    with pytest.raises(ConfigError):
        IdMap.parse(texts)
