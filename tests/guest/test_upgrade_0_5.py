"""The upgrade of a server from release 0.5."""

import pytest

from tests.guest.upgrade import UpgradeTests

pytestmark = pytest.mark.slow


class TestUpgrade(UpgradeTests):
    RELEASE = "0.5"
    COMMIT = "7cfa7bd"
