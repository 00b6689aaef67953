"""The options of `dfs volume create` and `dfs volume set`."""

import pytest

from dfs.cli.runner import run


@pytest.mark.parametrize("command", ["create", "set"])
def test_copies_none_is_a_usage_error(command, capfd):
    assert run(["volume", command, "--copies", "none", "v"]) == 2
    assert "--copies needs a number" in capfd.readouterr().err
