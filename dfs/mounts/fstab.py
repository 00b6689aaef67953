"""Mount options in the syntax of /etc/fstab and container engines: `noexec,map-uid=1000:2000`."""

import re
from collections.abc import Iterable, Mapping

from dfs.errors import InvalidArgument
from dfs.mounts.mount_options import MOUNT_OPTIONS, find_conflict

ALIASES = {  # as in other file systems
    "ro": "read-only",
    "acl": "acls",
    "noacl": "no-acls",
    "user_xattr": "xattrs",
    "noxattr": "no-xattrs",
}
# Options that only mount(8) or systemd interpret, or that describe what every dfs mount does.
IGNORED = re.compile(
    r"rw|defaults|(no)?(auto|user|users|owner|group|fail)|_netdev|(no)?atime|nodiratime|nosuid|nodev"
    r"|discard|errors=remount-ro|noinit_itable|nouuid"  # dfs sets these for a block volume.
    r"|exec|async|no_?root_squash|noacl|noxattr|(user|comment|u?helper|x-[^=]*)=.*|x-.*",
    re.IGNORECASE,
)
_IN_CONTAINERS = {option.name: option.is_switch for option in MOUNT_OPTIONS if option.in_containers}
NEGATIVES = {option.name: option.off for option in MOUNT_OPTIONS if option.passes_negative}
_IN_CONTAINERS |= dict.fromkeys(NEGATIVES.values(), True)


def to_flags(
    options: Iterable[str], known: Mapping[str, bool], listed: Iterable[str], sloppy: bool = False
) -> list[str]:
    """Translate options into command line flags; raises `InvalidArgument`.

    `known` maps each accepted name to whether it is a switch.  The error for any other name
    suggests the `listed` names.  With `sloppy`, other names are skipped instead.
    """
    flags = []
    for option in options:
        name, equals, value = option.partition("=")
        name = ALIASES.get(name, name).replace("_", "-")
        if name in known:
            if bool(equals) == known[name]:
                problem = "takes no value" if equals else "needs a value"
                raise InvalidArgument(f"option {name} {problem}")
            flags.append(f"--{name}{equals}{value}")
        elif not (sloppy or IGNORED.fullmatch(option)):
            names = ", ".join(listed)
            raise InvalidArgument(f"there is no option {option}; the options are {names}")
    return flags


def program_arguments(options: Iterable[str]) -> list[str]:
    """Translate a container's options into flags of `python -m fuse`; raises `InvalidArgument`."""
    listed = sorted(["ro", *_IN_CONTAINERS.keys() - {"read-only", "hard", "survive"}])
    return to_flags(options, _IN_CONTAINERS, listed)


def check_conflicts(options: Iterable[str]) -> None:
    """Raise `InvalidArgument` if a container's options are unknown or exclude each other."""
    keys = (flag[2:].partition("=")[0].replace("-", "_") for flag in program_arguments(options))
    if conflict := find_conflict(dict.fromkeys(keys, True), prefix=""):
        raise InvalidArgument(f"{conflict}: leave one out")
