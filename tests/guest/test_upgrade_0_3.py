"""The upgrade of a server from release 0.3."""

import pytest

from tests.guest.upgrade import UpgradeTests

pytestmark = pytest.mark.slow


class TestUpgrade(UpgradeTests):
    RELEASE = "0.3"
    COMMIT = "c120a5b"
