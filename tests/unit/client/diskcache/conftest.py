"""Makes the tests of the disk cache independent of the machine's free space."""

import pytest

from tests.support.hosts.cachedisk import cache_disk


@pytest.fixture
def tmp_path(tmp_path):
    with cache_disk(tmp_path):
        yield tmp_path
