"""A machine with new programs makes images that older kernels can mount."""

import subprocess

import pytest

from dfs.block.formatting import find_program, mkfs_command


@pytest.mark.needs("mkfs.ext4")
def test_ext4_ignores_the_features_that_the_machine_prefers(tmp_path, monkeypatch):
    config = tmp_path / "mke2fs.conf"
    config.write_text("[fs_types]\next4 = {\nfeatures = has_journal,extent,fast_commit\n}\n")
    monkeypatch.setenv("MKE2FS_CONFIG", str(config))
    name, *options = mkfs_command("ext4")
    image = tmp_path / "image"
    subprocess.run([find_program(name, "ext4"), *options, image, "64M"], check=True)
    header = subprocess.check_output([find_program("dumpe2fs", "ext4"), "-h", image], text=True)
    assert "has_journal" in header
    assert "metadata_csum" in header
    assert "fast_commit" not in header


@pytest.mark.parametrize(
    ("usage", "omitted"),
    [
        ("[-i sparse=0|1]", set()),
        ("[-i sparse=0|1,nrext64=0|1] [-n parent=0|1]", {"-inrext64=0", "-nparent=0"}),
    ],
)
def test_xfs_omits_the_new_features_that_its_mkfs_knows(usage, omitted, tmp_path, monkeypatch):
    program = tmp_path / "mkfs.xfs"
    program.write_text(f"#!/bin/sh\necho '{usage}' >&2\nexit 1\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert {word for word in mkfs_command("xfs") if word.startswith(("-i", "-n"))} == omitted
