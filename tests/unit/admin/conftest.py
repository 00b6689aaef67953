"""The tests check the messages of `dfs.admin` as the command line prints them."""

import pytest

from dfs.cli.display.admin_log import show_progress


@pytest.fixture(autouse=True)
def _progress():
    show_progress()
