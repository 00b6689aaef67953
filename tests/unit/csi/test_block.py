"""Which requests give a block volume, and how its files get a pod's fsGroup."""

import errno
import os
import stat

import pytest

from dfs.client.registry import CREATED, VolumeInfo
from dfs.csi.block import fs_group
from dfs.csi.block.rules import FS_TYPE, check_access
from dfs.csi.claims import persistent_volumes
from dfs.csi.protocol import CLASSES
from dfs.csi.refusal import Refused
from dfs.csi.requests import CLAIM
from dfs.csi.volumes import CsiVolumeSpec

MIB = 1 << 20


def capability(kind, mode="SINGLE_NODE_WRITER", **mount):
    access_type = {"block": {}} if kind == "raw" else {"mount": {"fs_type": kind, **mount}}
    return CLASSES["VolumeCapability"](**access_type, access_mode={"mode": mode})


def registered(*capabilities, **fields):
    request = CLASSES["CreateVolumeRequest"](name="v", volume_capabilities=capabilities, **fields)
    return CsiVolumeSpec.of(request).registered()


def test_the_capability_decides_the_type():
    assert "block" not in registered(capability(""))
    for kind in ("ext4", "xfs", "raw"):
        assert registered(capability(kind), parameters={FS_TYPE: "ext4"})["block"] == kind
    assert registered(capability(""), parameters={FS_TYPE: "xfs"})["block"] == "xfs"


@pytest.mark.parametrize(
    ("capabilities", "fields", "reason"),
    [
        ([capability("ext4", "MULTI_NODE_MULTI_WRITER")], {}, "several nodes"),
        ([capability("raw"), capability("raw", "MULTI_NODE_READER_ONLY")], {}, "several nodes"),
        ([capability("ext4"), capability("raw")], {}, "volumeMode"),
        ([capability("ext4", mount_flags=["ro"])], {}, "would stay empty"),
        ([capability("ext4", mount_flags=["root-squash"])], {}, "root-squash"),
        ([capability("ext4")], {"parameters": {"site": "seoul"}}, "cannot be a site"),
        ([capability("xfs")], {"capacity_range": {"limit_bytes": MIB}}, "from 300 MiB"),
        ([capability("raw")], {"capacity_range": {"required_bytes": 1 << 60}}, "TiB"),
    ],
)
def test_an_impossible_claim_is_refused_with_the_reason(capabilities, fields, reason):
    with pytest.raises(Refused, match=reason):
        registered(*capabilities, **fields)


@pytest.mark.parametrize(
    ("volume", "asked"), [("", "ext4"), ("", "raw"), ("ext4", "xfs"), ("xfs", "raw"), ("raw", "")]
)
def test_a_volume_is_never_used_as_another_type(volume, asked):
    with pytest.raises(Refused, match="the volume is"):
        check_access(volume, [capability(asked)])


@pytest.mark.parametrize(
    ("bounds", "size"),
    [
        ({}, 1 << 30),
        ({"required_bytes": 1}, 300 * MIB),
        ({"required_bytes": 400 * MIB + 1}, 400 * MIB + 4096),
        ({"limit_bytes": 400 * MIB + 1}, 400 * MIB),
    ],
)
def test_the_image_has_a_size_within_the_bounds(bounds, size):
    assert registered(capability("xfs"), capacity_range=bounds)["quota_bytes"] == size


@pytest.mark.parametrize(("kind", "expected"), [("xfs", (None, "xfs")), ("raw", ("Block", None))])
def test_a_restored_claim_keeps_its_type(kind, expected):
    params = registered(capability(kind), parameters=dict.fromkeys(CLAIM, "shop"))
    info = VolumeInfo(name="v", volume_id=bytes(16), state=CREATED, params=params)
    (manifest,) = persistent_volumes([info], "dfs-block", "", pytest.fail)
    assert (manifest["spec"].get("volumeMode"), manifest["spec"]["csi"].get("fsType")) == expected


def group_and_mode(path):
    return path.stat().st_gid, stat.S_IMODE(path.stat().st_mode)


@pytest.mark.needs("root")
def test_the_group_gets_all_files_once_and_nothing_behind_a_link(tmp_path):
    root, outside = tmp_path / "root", tmp_path / "outside"
    for directory in (root, root / "directory", outside):
        directory.mkdir(mode=0o700)
        (directory / "file").touch(mode=0o500)
    os.mkfifo(root / "pipe", 0o600)
    (root / "link").symlink_to(outside)
    fs_group.apply(root, 77)
    assert group_and_mode(root) == group_and_mode(root / "directory") == (77, 0o2770)
    assert group_and_mode(root / "directory/file") == (77, 0o760)
    assert group_and_mode(root / "pipe") == (77, 0o660)
    assert (group_and_mode(outside), group_and_mode(outside / "file")) == ((0, 0o700), (0, 0o500))

    (root / "directory").chmod(0o700)  # as PostgreSQL demands
    fs_group.apply(root, 77)
    assert group_and_mode(root / "directory") == (77, 0o700)


@pytest.mark.needs("root")
def test_an_interrupted_change_of_the_group_is_completed(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    chown = os.chown

    def fail_on_files(path, *ids):
        if path.is_file():
            raise PermissionError(errno.EPERM, "interrupted")
        chown(path, *ids)

    with monkeypatch.context() as patch:
        patch.setattr(os, "chown", fail_on_files)
        with pytest.raises(OSError, match=r"interrupted.*/file"):
            fs_group.apply(tmp_path, 77)
    fs_group.apply(tmp_path, 77)
    assert (tmp_path / "file").stat().st_gid == 77
