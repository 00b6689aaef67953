"""The command line of `python -m fuse`."""

import argparse
import os
from dataclasses import dataclass
from functools import partial

from dfs.fuse.transport import KERNEL, default_transport
from dfs.mounts.mount_options import MOUNT_OPTIONS, to_arguments

_NOT_PASSED = ("cluster", "mountpoint", "ready_fd", "daemon")  # as `--NAME=VALUE`


@dataclass(kw_only=True)
class MountArguments:
    """The parsed command line. `python -m fuse --help` explains the fields."""

    cluster: str
    volume: str
    folder: str
    mountpoint: str
    log: str | None
    sessions: str | None
    held: str | None
    block_target: str | None
    device: bool
    verbose: bool
    ready_fd: int | None
    foreground: bool
    daemon: bool

    # These are the `MOUNT_OPTIONS`. A test compares their names and types with that table.
    read_only: bool
    at: str | None
    exclusive: bool
    writeback_cache: bool
    trust_page_cache: bool
    durable_close: bool
    syncfs: bool
    hard: bool
    after_conflict: str
    xattrs: bool | None
    acls: bool | None
    relatime: bool | None
    noatime: bool
    survive: bool
    noexec: bool
    dev: bool
    suid: bool
    snapshots: bool
    hide_snapshots: bool
    require_encryption: bool
    root_squash: bool
    anon: str
    map_uid: list[str]
    map_gid: list[str]
    gid: int | None
    transport: str
    metrics: str | None
    cache: int
    cache_dir: str | None
    cache_size: str | None
    source: str | None
    image: bool


def _add_mount_options(parser: argparse.ArgumentParser) -> None:
    # A second access mode is a usage error (status 2).  `mount` reports the other conflicts.
    access_modes = parser.add_mutually_exclusive_group()
    for option in MOUNT_OPTIONS:
        group = access_modes if option.name in ("read-only", "at", "exclusive") else parser
        add = partial(group.add_argument, f"--{option.name}", help=option.help_with_default)
        if option.passes_negative:
            add(action="store_true", default=None)
            group.add_argument(
                f"--{option.off}", dest=option.key, action="store_false", default=None
            )
        elif option.is_switch:
            add(action="store_true")
        else:
            add(
                action="append" if option.multiple else "store",
                default=[] if option.multiple else option.default,
                type=int if option.bounds else str,
                choices=option.choices or None,
                metavar=option.metavar or None,
            )
    parser.set_defaults(transport=default_transport(), hard=True)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m fuse", description="Mount a dfs volume.")
    parser.add_argument(
        "--cluster",
        default=os.environ.get("DFS_CLUSTER", ""),
        metavar="FILE",
        help="cluster file (default: $DFS_CLUSTER)",
    )
    parser.add_argument("--volume", required=True, metavar="NAME")
    parser.add_argument(
        "--folder",
        default="/",
        metavar="PATH",
        help="mount only this directory of the volume (default: /)",
    )
    _add_mount_options(parser)
    parser.add_argument(
        "--log", metavar="FILE", help="write the log to this file instead of stderr"
    )
    parser.add_argument(
        "--sessions",
        metavar="DIR",
        help=(
            "record the session in this directory, so that a mount after a crash can take it over"
            " at once"
        ),
    )
    parser.add_argument("--held", help=argparse.SUPPRESS)  # by `dfs.fuse.survive.supervisor`
    parser.add_argument("--block-target", help=argparse.SUPPRESS)  # for the name of the session
    parser.add_argument("--device", action="store_true", help=argparse.SUPPRESS)  # with --image
    parser.add_argument("--verbose", action="store_true")
    parser.add_argument(
        "--ready-fd",
        type=int,
        metavar="N",
        help="write one line to this file descriptor when the volume is mounted",
    )
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--foreground", action="store_true", help="stay in the foreground (default)")
    group.add_argument("--daemon", action="store_true", help="go to the background once mounted")
    parser.add_argument("mountpoint", metavar="MOUNTPOINT")
    return parser


def parse(argv: list[str] | None = None) -> MountArguments:
    """Parse the command line."""
    values = _parser().parse_args(argv)
    if values.survive is None:  # A new process can inherit neither a pin nor the state of libfuse.
        values.survive = values.at is None and values.transport == KERNEL
    return MountArguments(**vars(values))


def for_mount_processes(arguments: MountArguments) -> list[str]:
    """Return the command line with which a supervisor starts its mount processes.

    It has each option in one spelling, and the mount point last. It leaves out defaults, so that
    an upgrade can change them.
    """
    parser = _parser()
    values = {
        key: value
        for key, value in vars(arguments).items()
        if value != parser.get_default(key) and key not in _NOT_PASSED
    }
    words = to_arguments(values)
    for key in sorted(values.keys() - {option.key for option in MOUNT_OPTIONS}):
        flag = "--" + key.replace("_", "-")
        words += [flag] if values[key] is True else [f"{flag}={values[key]}"]
    if arguments.ready_fd is not None:
        words += ["--ready-fd", str(arguments.ready_fd)]
    return ["--cluster", arguments.cluster, *words, arguments.mountpoint]
