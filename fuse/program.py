"""What `python -m fuse` does: mount a volume, in this process or in one of its own."""

import argparse
import contextlib
import logging
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import trio

from dfs.base.idmap import ANONYMOUS, IdMap, parse_anonymous
from dfs.client.diagnosis import reached
from dfs.client.filesystem import Caller, FileSystem
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.client.opening import open_volume
from dfs.client.session.session import DEADLINE
from dfs.daemon.metrics import parse_listen
from dfs.errors import ConfigError, DfsError, VolumeDeleted, to_wire
from dfs.fuse.mount import MountOptions, check_system, serve
from dfs.fuse.mountpoint import check_mountpoint
from dfs.fuse.session_files import session_files
from dfs.fuse.survive.key_log import LoggedKey
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.survive.spares import SupervisorHandoff, wait_until_called
from dfs.fuse.transport import KERNEL, NAMES, default_transport
from dfs.system import timeslice
from dfs.system.allocator import trim_heap_periodically, tune_allocator
from dfs.system.interrupt import is_interrupt
from dfs.system.logs import start_logging
from dfs.system.poller import current_poller
from dfs.system.systemd import READY, notify, status
from dfs.system.usertext import trim_environment

log = logging.getLogger("fuse")


def parse(argv: list[str] | None = None) -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(prog="python -m fuse", description="Mount a dfs volume.")
    parser.add_argument(
        "--cluster",
        default=os.environ.get("DFS_CLUSTER", "cluster.json"),
        metavar="FILE",
        help="cluster file (default: $DFS_CLUSTER or cluster.json)",
    )
    parser.add_argument("--volume", required=True, metavar="NAME")
    parser.add_argument(
        "--folder",
        default="/",
        metavar="PATH",
        help="mount only this directory of the volume (default: /)",
    )
    access = parser.add_mutually_exclusive_group()
    access.add_argument("--read-only", action="store_true", help="mount read-only")
    access.add_argument(
        "--at",
        metavar="TIME",
        help="mount a point in time or a snapshot, read-only",
    )
    access.add_argument(
        "--exclusive",
        action="store_true",
        help=(
            "mount as the volume's only writer and use the kernel's writeback cache; for databases"
        ),
    )
    parser.add_argument(
        "--xattrs",
        action="store_true",
        help="enable extended attributes",
    )
    parser.add_argument(
        "--acls",
        action="store_true",
        help="enable and enforce POSIX access control lists; implies --xattrs",
    )
    parser.add_argument(
        "--relatime",
        action="store_true",
        help="update access times, as with relatime (default: noatime)",
    )
    parser.add_argument(
        "--require-encryption", action="store_true", help="refuse a volume that is not encrypted"
    )
    parser.add_argument(
        "--noexec", action="store_true", help="do not allow programs on the mount to be executed"
    )
    parser.add_argument(
        "--source", default="", help="source name in /proc/mounts (default: dfs:VOLUME)"
    )
    parser.add_argument(
        "--root-squash", action="store_true", help="map requests from root to an anonymous user"
    )
    parser.add_argument(
        "--anon",
        default=ANONYMOUS,
        metavar="UID:GID",
        help=f"UID and GID that root is mapped to with --root-squash (default: {ANONYMOUS})",
    )
    for what in ("uid", "gid"):
        parser.add_argument(
            f"--map-{what}",
            action="append",
            default=[],
            metavar="FROM:TO[:COUNT]",
            help=f"map the local {what} FROM to TO in the volume; may be repeated",
        )
    parser.add_argument(
        "--gid",
        type=int,
        metavar="GID",
        help="show this group for all files, and give it the permissions of each file's owner",
    )
    parser.add_argument(
        "--transport",
        choices=NAMES,
        default=default_transport(),
        help="FUSE implementation: the one built into dfs, or libfuse (default: %(default)s)",
    )
    parser.add_argument(
        "--metrics",
        metavar="[HOST:]PORT",
        help="serve Prometheus metrics on this address",
    )
    parser.add_argument(
        "--cache", type=int, default=64, metavar="MIB", help="size of the data cache (default: 64)"
    )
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
    parser.add_argument(
        "--survive",
        action="store_true",
        help="restart the mount process if it is killed, so that programs keep running",
    )
    parser.add_argument("--held", help=argparse.SUPPRESS)  # by `dfs.fuse.survive.supervisor`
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
    return parser.parse_args(argv)


class ReadyNotifier:
    """Tells whoever started us, once, that the mount is there or why it is not."""

    def __init__(self, fd: int | None) -> None:
        """Tell through a file descriptor, or nobody."""
        self._fd = fd

    def report(self, line: str) -> None:
        """Write the line; later calls do nothing.  systemd is told as well, if it started us."""
        notify(*([READY] if line == "ready" else []), status(line))
        fd, self._fd = self._fd, None
        if fd is not None:
            with contextlib.suppress(OSError):  # nobody listens any more
                os.write(fd, os.fsencode(line.replace("\n", " ")) + b"\n")
                os.close(fd)

    def close(self) -> None:
        """Another process does that."""
        fd, self._fd = self._fd, None
        if fd is not None:
            os.close(fd)


async def mount(
    arguments: argparse.Namespace, ready: ReadyNotifier, turn: SupervisorHandoff | None = None
) -> None:
    """Mount and serve until the end; `turn`: of a mount that outlives this process."""
    read_only = arguments.read_only or arguments.at is not None
    options = MountOptions(
        mountpoint=arguments.mountpoint,
        volume=arguments.volume,
        folder=os.fsencode(arguments.folder),
        read_only=read_only,
        exclusive=arguments.exclusive,
        xattrs=arguments.xattrs,
        acls=arguments.acls,
        relatime=arguments.relatime,
        noexec=arguments.noexec,
        source=arguments.source,
        uids=IdMap.parse(arguments.map_uid),
        gids=IdMap.parse(arguments.map_gid),
        group=arguments.gid,
        transport=KERNEL if arguments.survive else arguments.transport,
        metrics=parse_listen(arguments.metrics) if arguments.metrics else None,
        anonymous=Caller(*parse_anonymous(arguments.anon)) if arguments.root_squash else None,
    )
    if arguments.exclusive and arguments.root_squash:
        raise ConfigError("--root-squash and --exclusive exclude each other")
    if arguments.gid is not None and (arguments.root_squash or arguments.map_gid or arguments.acls):
        raise ConfigError("--gid excludes --root-squash, --map-gid and --acls")
    if arguments.survive and arguments.at is not None:
        raise ConfigError("--at and --survive exclude each other")
    check_system()
    await current_poller().enable()
    held = None if turn is None else MountRecovery(turn)
    if held is None or held.device < 0:
        check_mountpoint(options.mountpoint)
    make = FileSystem if arguments.at else BrowsingFileSystem
    where = os.fsencode(options.mountpoint).decode(errors="replace")  # names are any bytes
    name = f"fuse {os.uname().nodename}:{where}"
    mode = "ro" if read_only else "rwx" if arguments.exclusive else "rw"
    remembered = arguments.sessions if arguments.at is None else None
    async with (
        reached(Path(arguments.cluster), name=name) as cluster,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(trim_heap_periodically)
        trace = None if held is None else held.session_file
        with session_files(remembered, arguments.volume, trace) as succession:
            async with open_volume(
                *(cluster, arguments.volume),
                mode=mode,
                timeout=DEADLINE,
                at=arguments.at,
                user=f"mount {where}",
                succession=succession if held is None else held.succession(succession),
                watch=True,
                require_encryption=arguments.require_encryption,
                key_cache=None if held is None else LoggedKey(held.log),
                cache_bytes=arguments.cache << 20,
                clear_privileges=False,
                kernel_times=arguments.exclusive,
                copy_writes=False,  # the transport never reuses the buffer of a write
                warm=True,
                make=make if held is None else held.wrap_factory(make),
            ) as volume:
                await serve(volume.fs, options, lambda: ready.report("ready"), held)
                log.info("unmounted %s", options.mountpoint)
        nursery.cancel_scope.cancel()


def _errors(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _errors(inner)
    else:
        yield error


def _detach() -> ReadyNotifier:
    """Continue in a child; the parent waits for its word and exits with it."""
    read, write = os.pipe()
    if os.fork():
        os.close(write)
        with os.fdopen(read) as answer:
            line = answer.readline().strip()
        if line != "ready":
            reason = line.partition(": ")[2]
            sys.stderr.write(f"error: {reason or 'the mount process died'}\n")
        os._exit(0 if line == "ready" else 1)
    os.close(read)
    os.setsid()
    os.chdir("/")
    return ReadyNotifier(write)


def main(argv: list[str] | None = None) -> int:
    """Exit status 0 after a clean unmount, 1 after an error, 2 for a wrong command line."""
    trim_environment()
    arguments = parse(argv)
    # A daemon has another working directory.  The holder has seen to the mount point: a look at it
    # would wait for our own answer.
    for name in ("cluster", "log", "mountpoint", "sessions"):
        if getattr(arguments, name) and not (arguments.held and name == "mountpoint"):
            setattr(arguments, name, os.path.realpath(getattr(arguments, name)))
    ready = ReadyNotifier(arguments.ready_fd)
    turn = wait_until_called(arguments.held, ready.close) if arguments.held else None
    if arguments.held and turn is None:
        return 0
    if arguments.daemon:
        if arguments.ready_fd is not None:
            sys.stderr.write("error: --daemon and --ready-fd exclude each other\n")
            return 2
        ready = _detach()
    start_logging("debug" if arguments.verbose else "info", arguments.log)
    tune_allocator()
    timeslice.set_timeslice(timeslice.SHORT)
    try:
        trio.run(mount, arguments, ready, turn)
    except BaseException as e:
        if is_interrupt(e):  # before it could unmount in order
            raise
        causes = list(_errors(e))
        if all(isinstance(cause.__cause__, VolumeDeleted) for cause in causes):
            return 0  # whoever deleted it under the mount wanted nothing kept
        if not all(isinstance(cause, DfsError) for cause in causes):
            log.exception("mount failed")
        message = "; ".join(str(cause) or type(cause).__name__ for cause in causes)
        ready.report(f"error {to_wire(causes[0])[0]}: {message}")
        sys.stderr.write(f"error: {message}\n")
        return 1
    return 0
