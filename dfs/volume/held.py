"""The bytes that an inode *holds*, which is what quotas count.

    held = the size of a regular file - its holes
         + its extended attributes, if they exceed `FREE_ATTRIBUTES`
         + the space that `fallocate` has reserved beyond its end

Space that is reserved within a file is no hole: its extents refer to a chunk of zeros. Extents
cannot lie beyond the end, so the attribute `RESERVED` has the offset up to which space is reserved.
Older clients and servers take it for an ordinary attribute.

Clients and the sums of metadata nodes (`dfs.metadata.sums`) both count with this module.
"""

from dfs.volume import holes, items

RESERVED = b"trusted.dfs.reserved"  # the value is an offset, as u64be
FREE_ATTRIBUTES = 256  # bytes of names and values, such as a label and an ACL
WHOLE_VOLUME = 0  # in place of a directory: all inodes, including orphans
_OFFSET_SIZE = 8


def data_bytes(inode: items.Inode) -> int:
    """The bytes of a regular file that are no holes."""
    if inode.kind != items.REG:
        return 0
    return max(0, inode.size - holes.known(inode.flags, inode.dataver))


def attribute_bytes(key: bytes, value: bytes | None) -> int:
    """The size of the name and the content of an XATTR item; 0 if it is absent."""
    name = key[items.GROUP_SIZE :]
    if value is None or name == RESERVED:
        return 0
    return len(name) + len(items.decode_xattr(value))


def extra_bytes(size: int, attributes: int, reserved_end: int) -> int:
    """What an inode holds besides its data. `attributes` is the sum of `attribute_bytes`."""
    counted = attributes if attributes > FREE_ATTRIBUTES else 0
    return counted + max(0, reserved_end - size)


def encode_reserved(end: int) -> bytes:
    """The value of the XATTR item `RESERVED`."""
    return items.encode_xattr(end.to_bytes(_OFFSET_SIZE))


def decode_reserved(value: bytes | None) -> int:
    """The offset in that item; 0 if it is absent or malformed."""
    content = b"" if value is None else items.decode_xattr(value)
    return min(int.from_bytes(content), items.MAX_OFFSET) if len(content) == _OFFSET_SIZE else 0
