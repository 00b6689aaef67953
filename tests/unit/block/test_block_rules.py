"""The options, sizes and read-only overlay of block volumes."""

import random

import pytest

from dfs.block.building import TargetOptions
from dfs.block.filesystems import FILE_SYSTEMS
from dfs.block.options import IMPLIED, REFUSED, divide
from dfs.errors import InvalidArgument
from dfs.fuse.image.fullness import report_for
from dfs.fuse.image.replay import SECTOR, SectorOverlay
from dfs.mounts.conflict_sessions import ConflictReport
from dfs.mounts.fstab import program_arguments
from dfs.mounts.mount_options import MOUNT_OPTIONS
from dfs.volume.block import MAX_SIZE, check_clone, check_limits

GIB = 1 << 30


def test_every_mount_option_has_a_chosen_meaning():
    decided = {*IMPLIED, *REFUSED}
    left = {option.key for option in MOUNT_OPTIONS if f"--{option.name}" not in decided}
    for_the_image = "at after_conflict require_encryption metrics cache cache_dir cache_size source"
    assert left - set(TargetOptions._fields) == set(for_the_image.split())


def test_the_options_that_dfs_sets_itself_are_accepted():
    assert not program_arguments(one for kind in FILE_SYSTEMS.values() for one in kind.options)
    with pytest.raises(InvalidArgument, match="no option nodiscard"):
        program_arguments(["nodiscard"])


@pytest.mark.parametrize(
    ("free_blocks", "free_inodes", "report"),
    [
        (11_000, 11, None),
        (10_000, 11, ConflictReport.NEARLY_FULL),
        (1_000, 11, ConflictReport.FULL),
        (11_000, 0, ConflictReport.FULL),
    ],
)
def test_a_file_system_is_full_by_its_blocks_or_its_inodes(free_blocks, free_inodes, report):
    assert report_for(4096, 100_000, free_blocks, 100, free_inodes) == report


@pytest.mark.parametrize(
    ("given", "may_pin", "access"),
    [
        ("--read-only", False, {"--exclusive", "--survive"}),
        ("--read-only", True, {"--read-only", "--no-survive"}),
        ("--at=snapshot:a", False, set()),
    ],
)
def test_a_read_only_target_never_gets_a_changing_image(given, may_pin, access):
    flags, target = divide([given, "--no-survive", "--soft"], may_pin=may_pin)
    assert target == TargetOptions(read_only=True)
    assert "--soft" not in flags
    assert set(flags) & {"--exclusive", "--survive", "--no-survive", "--read-only"} == access


@pytest.mark.parametrize("flag", ["--root-squash", "--gid=0", "--after-conflict=reopen"])
def test_an_option_that_cannot_take_effect_is_refused(flag):
    with pytest.raises(InvalidArgument, match="does not work with a block volume"):
        divide([flag])


@pytest.mark.parametrize(
    "limits", [(0, 0), (299 << 20, 0), (MAX_SIZE + 1, 0), (GIB, 1), (GIB, 0, GIB + 1)]
)
def test_unfit_quotas_are_refused_only_for_block_volumes(limits):
    check_limits({"block": "a label"}, *limits)
    with pytest.raises(InvalidArgument):
        check_limits({"block": "xfs"}, *limits)


@pytest.mark.parametrize("source", [{}, {"block": "xfs"}])
def test_a_clone_cannot_change_its_type(source):
    check_clone(source, source)
    with pytest.raises(InvalidArgument):
        check_clone(source, {"block": "ext4"})


def test_an_overlay_reads_like_a_changed_copy():
    rng = random.Random(1)
    image = rng.randbytes(64 * SECTOR)
    copy = bytearray(image)
    overlay = SectorOverlay()
    for _ in range(40):
        offset = rng.randrange(62) * SECTOR
        data = rng.randbytes(rng.randint(1, 2) * SECTOR)
        overlay.write(offset, data)
        copy[offset : offset + len(data)] = data
        start, end = sorted(rng.sample(range(len(image)), 2))
        assert overlay.apply(start, memoryview(image)[start:end]) == copy[start:end]
