"""What makes a volume a block volume: its parameter, its image and its size."""

from collections.abc import Mapping
from typing import Final

from dfs.errors import InvalidArgument

BLOCK: Final = "block"  # the volume parameter, whose value is one of `FS_TYPES`
EXT4, XFS, RAW = "ext4", "xfs", "raw"
FS_TYPES = (EXT4, XFS, RAW)
DEFAULT_FS_TYPE = EXT4
IMAGE = "image"  # the file in the volume's root directory
NEW_IMAGE = "image.new"  # its name until it is formatted
UNFORMATTED = "unformatted"  # an empty file that permits formatting
BLOCK_SIZE = 4096
MIN_SIZES = {EXT4: 16 << 20, XFS: 300 << 20, RAW: 1 << 20}
MAX_SIZE = 16 << 40


def parse_fs_type(value: object) -> str:
    """Check a value of the parameter. Raises `InvalidArgument`."""
    if value not in FS_TYPES:
        raise InvalidArgument(f"{value!r} is not one of {', '.join(FS_TYPES)}")
    return str(value)


def fs_type_of(params: Mapping[str, object]) -> str:
    """Return one of `FS_TYPES` for a block volume, and "" for any other volume."""
    value = params.get(BLOCK)
    # COMPAT(0.5): a program may have stored a label of its own under this name.
    return str(value) if value in FS_TYPES else ""


def image_size(quota_bytes: int) -> int:
    """Return the size of the image of a volume with this quota."""
    return quota_bytes - quota_bytes % BLOCK_SIZE


def check_limits(params: Mapping[str, object], size: int, inodes: int, previous: int = 0) -> None:
    """Raise `InvalidArgument` if these are the parameters of a block volume, and unfit quotas."""
    if fs_type := fs_type_of(params):
        check_size(fs_type, size, previous)
        if inodes:
            raise InvalidArgument("a block volume has no quota of files, which dfs does not see")


def check_clone(source: Mapping[str, object], given: Mapping[str, object]) -> None:
    """Raise `InvalidArgument` if the settings of a clone ask for another type than it has."""
    if fs_type_of(given) not in ("", fs_type_of(source)):
        raise InvalidArgument(
            f"a clone cannot be a block volume of type {given[BLOCK]}, because its source is not"
        )


def check_size(fs_type: str, size: int, previous: int = 0) -> None:
    """Raise `InvalidArgument` unless a block volume of `previous` bytes may get this size."""
    if not MIN_SIZES[fs_type] <= size <= MAX_SIZE:
        raise InvalidArgument(
            f"a block volume of type {fs_type} needs a size from {MIN_SIZES[fs_type] >> 20} MiB"
            f" to {MAX_SIZE >> 40} TiB"
        )
    if size < previous:
        raise InvalidArgument(
            f"a block volume cannot shrink, and this one has {previous} bytes: copy its files to a"
            " smaller volume"
        )
