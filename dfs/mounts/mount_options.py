"""The table of mount options, and the rules about which of them exclude each other.

Every way to mount a volume is derived from this table:

- `python -m fuse` (`dfs.fuse.arguments`) and `dfs mount` (`dfs.cli.volumes.mount_cmd`) have a flag
  for each option.  /etc/fstab (`dfs.cli.mount_helper`) accepts the flags that `dfs mount --help`
  lists.
- `dfs.toml` (`dfs.cli.volumes.mount_config`) accepts the options with `in_config`.
- The mount service, Docker and the CSI driver (`dfs.mounts.fstab`) accept those with
  `in_containers`.

A running supervisor process starts new code with the arguments that its own release wrote, so an
option must never be removed or renamed.  This module must import neither click nor trio.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from dfs.base.idmap import ANONYMOUS, LAST, IdMap, parse_anonymous
from dfs.base.sizes import parse_bytes
from dfs.errors import ConfigError, InvalidArgument

MIN_CACHE_SIZE = 64 << 20


class MountOptionSpec(NamedTuple):
    """The declaration of one mount option."""

    name: str  # the flag without its leading dashes
    help: str
    metavar: str = ""  # describes the value, unless `choices` does
    choices: tuple[str, ...] = ()
    bounds: tuple[int, int | None] | None = None  # for an integer: its minimum and maximum
    check: Callable[[Any], object] | None = None  # raises `ConfigError` for an invalid value
    multiple: bool = False  # the option may be repeated, and its value is a sequence
    default: str | int | None = None  # applied by the mount process
    negative: str = ""  # the flag that turns a switch off, if it is not `no-NAME`
    passes_negative: bool = False  # a switch that may be on by default, so `off` is passed on
    variable: str | None = None  # an environment variable that `dfs mount` reads
    hidden: bool = False  # not listed by `dfs mount --help`
    in_config: bool = True
    # Users of containers are not trusted with the host's ports, paths or memory, and the mount
    # service identifies its mounts by their source.  So each option must be allowed explicitly.
    in_containers: bool = False

    @property
    def key(self) -> str:
        """The name of the parsed value in click and argparse."""
        return self.name.replace("-", "_")

    @property
    def off(self) -> str:
        """The flag that turns a switch off, without its leading dashes."""
        return self.negative or f"no-{self.name}"

    @property
    def is_switch(self) -> bool:
        """Whether the option takes no value."""
        return not (self.metavar or self.choices)

    @property
    def help_with_default(self) -> str:
        """The text for `--help`."""
        return self.help if self.default is None else f"{self.help}  [default: {self.default}]"


def _check_listen_address(text: str) -> None:
    from dfs.daemon.metrics import parse_listen  # imports trio

    parse_listen(text)


def _check_cache_dir(text: str) -> None:
    if not text.startswith("/"):
        raise ConfigError(f"{text!r} is not an absolute path, such as /var/cache/dfs")


def parse_cache_size(text: str | None) -> int | None:
    """Return the bytes of `--cache-size`, or None if it is not set; raises `ConfigError`."""
    if not text:
        return None
    problem = f"{text!r} is not a cache size: write a size of at least 64M, such as 100G"
    try:
        size = parse_bytes(text)
    except InvalidArgument:
        raise ConfigError(problem) from None
    if size < MIN_CACHE_SIZE:
        raise ConfigError(problem)
    return size


def _switch(
    name: str,
    text: str,
    *,
    negative: str = "",
    passes_negative: bool = False,
    variable: str | None = None,
) -> MountOptionSpec:
    return MountOptionSpec(
        name,
        text,
        in_containers=True,
        negative=negative,
        passes_negative=passes_negative,
        variable=variable,
    )


def _id_map(name: str, kind: str) -> MountOptionSpec:
    text = (
        f"Map {kind} ID FROM on this machine to TO in the volume, for COUNT consecutive IDs. May be"
        " repeated."
    )
    return MountOptionSpec(
        name, text, "FROM:TO[:COUNT]", check=IdMap.parse, multiple=True, in_containers=True
    )


# `dfs warmup` and `dfs mount-service` have these options too.
DISK_CACHE_OPTIONS = (
    MountOptionSpec(
        "cache-dir",
        "Cache file data in this directory on a local disk. Mounts can share the directory.",
        "DIR",
        check=_check_cache_dir,
    ),
    MountOptionSpec(
        "cache-size",
        "Size of the disk cache for all mounts that share it, such as 100G. By default, an existing"
        " cache keeps its size and a new one gets 10G.",
        "SIZE",
        check=parse_cache_size,
    ),
)

MOUNT_OPTIONS = (
    _switch("read-only", "Mount read-only. Every change fails with EROFS.", negative="read-write"),
    MountOptionSpec("at", "Read the volume as it was at TIME.", "TIME", in_config=False),
    _switch("exclusive", "Make this mount the only writer of the volume. Intended for databases."),
    MountOptionSpec(
        "writeback-cache",
        "Let the kernel collect small writes, if the mount is exclusive. A full volume is then"
        " reported by fsync and close instead of write.",
    ),
    _switch(
        "trust-page-cache",
        "Let the kernel serve cached reads without asking, if the mount is exclusive. While the"
        " mount process is stopped, dead or cut off, open files can then return outdated data.",
    ),
    _switch(
        "durable-close",
        "Make close wait until the file is durable, as fsync does. This slows down writing many"
        " small files. A mount without a loop device, such as one without root, always does this.",
    ),
    MountOptionSpec("syncfs", "No effect, because sync and syncfs wait by default."),
    _switch(
        "hard",
        "Wait out an outage of the cluster, however long it lasts, which is the default. On a soft"
        " mount, calls fail with EIO within 30 s, and accepted writes are committed later.",
        negative="soft",
        passes_negative=True,
    ),
    MountOptionSpec(
        "after-conflict",
        "What works after the mount has lost unsynced changes or locks to another client: nothing"
        " until it is mounted again (fence), or everything but the files that were open (reopen)."
        " Use reopen only for mounts that people use by hand.",
        choices=("fence", "reopen"),
        default="fence",
    ),
    _switch("xattrs", "Support extended attributes, which is the default.", passes_negative=True),
    _switch(
        "acls",
        "Allow setting POSIX ACLs; implies --xattrs. By default, the volume's setting decides."
        " Existing ACLs are always enforced.",
        passes_negative=True,
    ),
    _switch(
        "relatime",
        "Let a read update an access time that is a day old, or older than the file's last change."
        " This is the default.",
        passes_negative=True,
    ),
    _switch("noatime", "Do not let reads update access times.", negative="atime"),
    _switch(
        "survive",
        "Replace the mount process if it dies, so that programs keep their open files and unsynced"
        " writes. This is the default, except with --at or --transport pyfuse3.",
        passes_negative=True,
        variable="DFS_SURVIVE",
    ),
    _switch("noexec", "Do not allow programs in the mount to be executed.", negative="exec"),
    MountOptionSpec(
        "dev",
        "Allow device nodes to be opened. Needs root. Every writer of the volume can then reach"
        " this machine's devices.",
        negative="nodev",
    ),
    MountOptionSpec(
        "suid",
        "Honor set-ID bits and file capabilities. Needs root. Every writer of the volume can then"
        " become root on this machine.",
        negative="nosuid",
    ),
    _switch(
        "snapshots",
        "Provide the directory .snapshots, in which programs can read the earlier and the deleted"
        " files of their user.",
    ),
    _switch("hide-snapshots", "Do not provide the directory .snapshots, which is the default."),
    _switch("require-encryption", "Refuse to mount a volume that is not encrypted."),
    _switch("root-squash", "Treat requests from root as requests from an anonymous user."),
    MountOptionSpec(
        "anon",
        "UID and GID that root is mapped to with --root-squash.",
        "UID:GID",
        check=parse_anonymous,
        default=ANONYMOUS,
        in_containers=True,
    ),
    _id_map("map-uid", "user"),
    _id_map("map-gid", "group"),
    MountOptionSpec(
        "gid",
        "Show this group for all files, and give it the permissions of each file's owner.",
        "GID",
        bounds=(0, LAST),
        in_containers=True,
    ),
    MountOptionSpec(
        "transport",
        "FUSE implementation: the one built into dfs (kernel), or libfuse (pyfuse3), which lacks"
        " locks across mounts and fallocate, and does not survive its process. Mounts with an"
        " explicit --survive, which include those of Docker and Kubernetes, always use kernel.",
        choices=("kernel", "pyfuse3"),
        default="kernel",
        in_containers=True,
    ),
    MountOptionSpec(
        "metrics",
        "Serve Prometheus metrics at this address.",
        "[HOST:]PORT",
        check=_check_listen_address,
    ),
    MountOptionSpec(
        "cache",
        "Size of the mount process's cache of file data, in MiB.",
        "MIB",
        bounds=(1, None),
        default=64,
    ),
    *DISK_CACHE_OPTIONS,
    MountOptionSpec(
        "source", "The source name shown in /proc/mounts.", "NAME", hidden=True, in_config=False
    ),
    MountOptionSpec(
        "image", "Serve the image of a block volume to a loop device.", hidden=True, in_config=False
    ),
)

# Pairs of options that cannot be used together, by `MountOptionSpec.key`.
CONFLICTS = (
    ("read_only", "exclusive"),
    ("at", "exclusive"),
    ("root_squash", "exclusive"),
    ("at", "survive"),
    ("snapshots", "hide_snapshots"),
    ("gid", "root_squash"),
    ("gid", "map_gid"),
    ("gid", "acls"),
)


def _is_set(value: object) -> bool:
    """Whether a parsed value turns its option on.  The number 0 does, as in `--gid 0`."""
    return value is not None and value is not False and value not in ((), [])


def excluded_by(values: Mapping[str, object]) -> set[str]:
    """Return the keys of the options that conflict with the options set in `values`."""
    pairs = (*CONFLICTS, *(pair[::-1] for pair in CONFLICTS))
    return {other for key, other in pairs if _is_set(values.get(key))}


def find_conflict(values: Mapping[str, object], prefix: str = "--") -> str | None:
    """Return an error message if two of the options set in `values` exclude each other."""
    for pair in CONFLICTS:
        if all(_is_set(values.get(key)) for key in pair):
            first, second = (prefix + key.replace("_", "-") for key in pair)
            return f"{first} and {second} cannot be used together"
    return None


def to_arguments(values: Mapping[str, Any]) -> list[str]:
    """Return the arguments of `python -m fuse` for the parsed values of options."""
    arguments = []
    for option in MOUNT_OPTIONS:
        value = values.get(option.key)
        if value is True:
            arguments.append(f"--{option.name}")
        elif value is False and option.passes_negative:
            arguments.append(f"--{option.off}")
        elif _is_set(value) and value != "":
            parts = values[option.key] if option.multiple else [value]
            arguments += [f"--{option.name}={part}" for part in parts]
    return arguments
