"""Snapshots come and go without a change of the volume, so no lease covers their names."""

import os

import pytest

pytestmark = pytest.mark.mount


@pytest.mark.parametrize("options", [(), ("--exclusive",)], ids=["shared", "exclusive"])
def test_a_new_snapshot_appears_at_once(sides, options):
    volume = f"appearing{len(options)}"
    snapshots = sides.mount(volume, "--snapshots", *options) / ".snapshots"
    assert not (snapshots / "found").exists()
    sides.cluster.dfs("snapshot", "create", volume, "found")
    assert (snapshots / "found").is_dir()
    sides.cluster.dfs("snapshot", "create", volume, "listed")
    assert {"found", "listed"} <= set(os.listdir(snapshots))
