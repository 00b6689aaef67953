"""Options of mounts as /etc/fstab and container engines have them: `noexec,map-uid=1000:2000`."""

import re

from dfs.errors import InvalidArgument

ALIASES = {  # of other file systems
    "ro": "read-only",
    "acl": "acls",
    "user_xattr": "xattrs",
}
# What nobody needs to be told here, or is so in any case.
IGNORED = re.compile(
    r"rw|defaults|(no)?(auto|user|users|owner|group|fail)|_netdev|(no)?atime|nodiratime|nosuid|nodev"
    r"|exec|async|no_?root_squash|noacl|noxattr|(user|comment|u?helper|x-[^=]*)=.*|x-.*",
    re.IGNORECASE,
)
FLAGS = frozenset(
    ("read-only", "exclusive", "xattrs", "acls", "relatime", "noexec", "root-squash", "survive")
) | {"require-encryption"}
VALUES = frozenset(("anon", "gid", "map-uid", "map-gid", "transport"))


def program_arguments(options: list[str]) -> list[str]:
    """What `python -m fuse` is to be called with; raises `InvalidArgument` for what it lacks."""
    found = []
    for option in options:
        name, equals, value = option.partition("=")
        name = ALIASES.get(name, name).replace("_", "-")
        if name in (VALUES if equals else FLAGS):
            found.append(f"--{name}{equals}{value}")
        elif name in FLAGS | VALUES:
            raise InvalidArgument(
                f"option {name} {'takes no value' if equals else 'needs a value'}"
            )
        elif not IGNORED.fullmatch(option):
            known = ", ".join(sorted(["ro", *FLAGS - {"read-only", "survive"}, *VALUES]))
            raise InvalidArgument(f"there is no option {option}; the options are {known}")
    return found
