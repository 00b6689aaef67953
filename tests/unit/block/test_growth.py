"""Growing the ext4 of an unattached image."""

import subprocess

import pytest

from dfs.block import growth
from dfs.system import linux

MIB = 1 << 20


@pytest.mark.needs("mkfs.ext4")
@pytest.mark.parametrize("block_size", [1024, 4096])
def test_an_imported_file_system_grows_whatever_its_block_size(tmp_path, monkeypatch, block_size):
    image = tmp_path / "image"
    subprocess.run(["mkfs.ext4", "-qb", str(block_size), image, "20M"], check=True)
    monkeypatch.setattr(linux, "has_capability", lambda _: False)
    monkeypatch.setattr(growth, "_volume_size", lambda _: 60 * MIB)
    growth.grow_before_mounting(image, "ext4")
    shown = subprocess.run(["dumpe2fs", "-h", image], check=True, capture_output=True, text=True)
    assert f"Block count: {60 * MIB // block_size} " in " ".join(shown.stdout.split())
