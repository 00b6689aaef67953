"""What `dfs.admin` tells is judged as the command line prints it."""

import pytest

from dfs.cli.display.admin_log import show_progress


@pytest.fixture(autouse=True)
def _progress():
    show_progress()
