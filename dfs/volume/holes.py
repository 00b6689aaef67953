"""The number of hole bytes in a file, cached in INODE.flags so that `stat` reads no extents.

    flags = bytes of holes u48 | dataver u12, its lowest bits | u4 for flags

A client that changes the content stores the new count together with the new `dataver`. An older
client changes only `dataver`, which invalidates the count. A file with an invalid or oversized
count is reported as having no holes.
"""

_FLAGS = 0xF
_VERSIONS = 0xFFF
_MAX_HOLES = (1 << 48) - 1


def plain(flags: int) -> int:
    """The flags without the hole count."""
    return flags & _FLAGS


def known(flags: int, dataver: int) -> int:
    """The bytes of holes in a file; 0 if there are none or the count is invalid."""
    return flags >> 16 if flags > _FLAGS and (flags >> 4 ^ dataver) & _VERSIONS == 0 else 0


def noted(flags: int, dataver: int, holes: int) -> int:
    """The flags with a hole count that is valid for this `dataver`."""
    flags &= _FLAGS
    return holes << 16 | (dataver & _VERSIONS) << 4 | flags if 0 < holes <= _MAX_HOLES else flags
