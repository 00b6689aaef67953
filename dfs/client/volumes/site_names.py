"""The names of sites and of conflict copies."""

import re

from dfs.base.hashing import digest
from dfs.errors import InvalidArgument

_SITE = "[a-z0-9][a-z0-9-]{0,23}"
_CONFLICT = re.compile(rb"(.+)\.conflict-(%s)-[0-9a-f]{6}" % _SITE.encode(), re.DOTALL)
TAG_SIZE = 6  # hex digits at the end of a conflict name
MAX_STEM = 214  # bytes; the longest suffix has 41
KEPT_STEM = 200  # bytes of a longer name that are always kept
RESERVED = ("both", "newest")  # the other values of `dfs conflicts --keep`


def check_site_name(name: str) -> None:
    """Raise `InvalidArgument` unless `name` may be the name of a site or mirror."""
    if not re.fullmatch(_SITE, name) or name in RESERVED:
        raise InvalidArgument(
            f"{name!r} is not a valid site name: use 1 to 24 lowercase letters, digits and dashes,"
            " beginning with a letter or digit, other than `both` and `newest`"
        )


def parse_conflict(name: bytes) -> tuple[bytes, str] | None:
    """(stem, site) of a conflict name, or None for any other name."""
    match = _CONFLICT.fullmatch(name) if b".conflict-" in name else None
    return None if match is None else (match[1], match[2].decode())


def stem_of(name: bytes) -> bytes:
    """The part of a name that its conflict names begin with."""
    if parsed := parse_conflict(name):
        name = parsed[0]
    if len(name) <= MAX_STEM:
        return name
    cut = KEPT_STEM + 4
    while cut > KEPT_STEM and name[cut] & 0xC0 == 0x80:  # Do not split a UTF-8 sequence.
        cut -= 1
    return name[:cut] + b"~" + digest(name)[:4].hex().encode()


def conflict_name(name: bytes, site: str, identity: bytes, attempt: int = 0) -> bytes:
    """The name for a losing version. It is the same at every site that meets the conflict.

    The suffix comes last, so that patterns such as `*.conf` do not match a conflict copy.
    """
    tag = digest(b"%s%d" % (identity, attempt)).hex()[:TAG_SIZE]
    return stem_of(name) + f".conflict-{site}-{tag}".encode()
