"""What a daemon reports about its data directory."""

import pytest

from dfs.cluster.map import CHUNK, METADATA
from dfs.daemon.datadir import read_marker
from dfs.errors import ConfigError


@pytest.mark.parametrize(
    ("role", "advice"), [(METADATA, "must not start with an empty"), (CHUNK, "can start empty")]
)
def test_the_advice_for_an_empty_directory_depends_on_the_role(tmp_path, role, advice):
    with pytest.raises(ConfigError, match=f"is its disk mounted.*{advice}"):
        read_marker(tmp_path, role)
