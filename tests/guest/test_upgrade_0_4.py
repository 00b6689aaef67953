"""The upgrade of a server from release 0.4."""

import pytest

from tests.guest.upgrade import UpgradeTests

pytestmark = pytest.mark.slow


class TestUpgrade(UpgradeTests):
    RELEASE = "0.4"
    COMMIT = "289427f"
