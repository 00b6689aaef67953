"""The upgrade of a server from release 0.6."""

import pytest

from tests.guest.upgrade import UpgradeTests

pytestmark = pytest.mark.slow


class TestUpgrade(UpgradeTests):
    RELEASE = "0.6"
    COMMIT = "0f38d05"
