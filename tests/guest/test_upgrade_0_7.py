"""The upgrade of a server from release 0.7."""

import pytest

from tests.guest.upgrade import UpgradeTests

pytestmark = pytest.mark.slow


class TestUpgrade(UpgradeTests):
    RELEASE = "0.7"
    COMMIT = "fe8673c"
