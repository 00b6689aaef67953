"""Every name from an orchestrator maps to a valid name and ID of exactly one volume."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.client.registry import check_name
from dfs.csi.names import DELETED_PREFIX, SnapshotId, VolumeId, dfs_name
from dfs.errors import VolumeNotFound

ID = "0123456789abcdef" * 2


@pytest.mark.full
@given(st.text(min_size=1, max_size=128))
def test_any_requested_name_gives_a_valid_volume_name(name):
    check_name(dfs_name(name))
    assert dfs_name(name) == dfs_name(name)


def test_volume_names_stay_recognizable():
    assert dfs_name("pvc-12-ab") == "pvc-12-ab"


def test_generated_names_cannot_be_requested():
    hashed = dfs_name("größe")
    assert dfs_name(hashed) != hashed
    assert dfs_name(DELETED_PREFIX + ID) != DELETED_PREFIX + ID


def test_ids():
    assert VolumeId.parse(f"photos@{ID}") == VolumeId("photos", ID)
    assert VolumeId.parse("photos") == VolumeId("photos")  # as people write it
    assert str(VolumeId.parse(f"photos@{ID}")) == f"photos@{ID}"
    for text in ("", "photos@", "photos@12", f"@{ID}", "a/b", "../x", f"photos@{ID}0"):
        with pytest.raises(VolumeNotFound):
            VolumeId.parse(text)
    assert SnapshotId.parse(f"monday@{ID}") == SnapshotId("monday", ID)
    assert SnapshotId.parse("monday") is None
    assert len(f"{dfs_name('x' * 63)}@{ID}") <= 128  # the maximum length of an ID
