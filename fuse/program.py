"""The program `python -m fuse`, which mounts a volume and serves it until it is unmounted.

With `--survive`, a supervisor (`dfs.fuse.survive.supervisor`) runs this program and passes it a
`handoff` of file descriptors, where -1 stands for none. If the handoff has a `device`, the mount
exists already, and this process is the *successor* of the one that served it. If it has a
`predecessor`, that is a connection to another supervisor, which must release the mount first.

The `outcome` is a message for the command that unmounts. It is empty if no change was lost.
"""

import argparse
import contextlib
import logging
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

import trio

from dfs.auth.credentials import lasting_path
from dfs.base.idmap import IdMap, parse_anonymous
from dfs.client.cluster.locality import machine_name
from dfs.client.data.rewriting.recode import recoding
from dfs.client.diagnosis import reached
from dfs.client.diskcache.directory import CacheDirectory
from dfs.client.filesystem import Caller, FileSystem
from dfs.client.hard.outages import OUTAGE_ERRORS
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.client.opening import open_volume
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.session import DEADLINE
from dfs.daemon.metrics import parse_listen
from dfs.daemon.metrics_socket import SOCKET_VARIABLE
from dfs.errors import ConfigError, DfsError, VolumeDeleted, leaves, to_wire
from dfs.fuse.ending import describe_losses, eviction_of
from dfs.fuse.memory.governor import memory_governor, prepare_for_budget
from dfs.fuse.mount import MountOptions, serve
from dfs.fuse.mountpoint import check_mountpoint
from dfs.fuse.protocol import InitFeature
from dfs.fuse.session_files import session_files
from dfs.fuse.survive.key_log import LoggedKey
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.survive.spares import SupervisorHandoff, wait_until_called
from dfs.fuse.survive.supervisor import EVICTED, UNAVAILABLE
from dfs.fuse.survive.takeover import check_volume, request_release
from dfs.fuse.transport import KERNEL, default_transport
from dfs.mounts.client_note import continue_noted_client, keep_client_note
from dfs.mounts.eviction_note import note_eviction
from dfs.mounts.local_waits import entered_under_load
from dfs.mounts.mount_options import MOUNT_OPTIONS, find_conflict, parse_cache_size
from dfs.mounts.mount_outcome import UNFINISHED, MountOutcome
from dfs.rpc.traffic import mount_client_name
from dfs.system.interrupt import is_interrupt
from dfs.system.log_level import allow_log_level_changes
from dfs.system.logs import start_logging
from dfs.system.memory.allocator import trim_heap_periodically, tune_allocator
from dfs.system.scheduling import timeslice
from dfs.system.scheduling.poller import current_poller
from dfs.system.systemd import READY, notify, status
from dfs.system.usertext import trim_environment
from dfs.system.vfs.fuse_support import check_system
from dfs.volume.grants.evictions import eviction_behind

log = logging.getLogger("fuse")


def _add_mount_options(parser: argparse.ArgumentParser) -> None:
    # A second access mode is a usage error (status 2).  `mount` reports the other conflicts.
    access_modes = parser.add_mutually_exclusive_group()
    for option in MOUNT_OPTIONS:
        settings: dict[str, Any] = {"action": "store_true"}
        if option.passes_negative:
            settings = {"action": argparse.BooleanOptionalAction}
        elif not option.is_switch:
            settings = {
                "action": "append" if option.multiple else "store",
                "default": [] if option.multiple else option.default,
                "type": int if option.bounds else str,
                "choices": option.choices or None,
                "metavar": option.metavar or None,
            }
        group = access_modes if option.name in ("read-only", "at", "exclusive") else parser
        group.add_argument(f"--{option.name}", help=option.help_with_default, **settings)
    parser.set_defaults(transport=default_transport())


def parse(argv: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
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
    """Reports to the parent process and to systemd that the mount is ready, or why it failed."""

    def __init__(self, fd: int | None) -> None:
        """`fd` is the pipe to the parent process, if there is one."""
        self._fd = fd

    def report(self, line: str) -> None:
        """Send a status line.  The parent process receives only the first one."""
        notify(*([READY] if line == "ready" else []), status(line))
        fd = self._fd
        self._fd = None
        if fd is not None:
            with contextlib.suppress(OSError):  # the parent has stopped waiting
                os.write(fd, os.fsencode(line.replace("\n", " ")) + b"\n")
                os.close(fd)

    def close(self) -> None:
        """Close the pipe without a report, which another process will send."""
        fd = self._fd
        self._fd = None
        if fd is not None:
            os.close(fd)


async def mount(
    arguments: argparse.Namespace,
    ready: ReadyNotifier,
    handoff: SupervisorHandoff | None = None,
    outcome: MountOutcome | None = None,
) -> None:
    """Mount the volume and serve it.  With `--survive`, `handoff` comes from the supervisor."""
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
        dev=arguments.dev,
        suid=arguments.suid,
        source=arguments.source or "",
        uids=IdMap.parse(arguments.map_uid),
        gids=IdMap.parse(arguments.map_gid),
        group=arguments.gid,
        transport=KERNEL if arguments.survive else arguments.transport,
        metrics=parse_listen(arguments.metrics) if arguments.metrics else None,
        metrics_socket=os.environ.get(SOCKET_VARIABLE, ""),
        anonymous=Caller(*parse_anonymous(arguments.anon)) if arguments.root_squash else None,
    )
    if conflict := find_conflict(vars(arguments)):
        raise ConfigError(conflict)
    if (options.dev or options.suid) and os.geteuid():
        raise ConfigError("only root can mount with --dev or --suid: omit them, or mount as root")
    cache_size = parse_cache_size(arguments.cache_size)
    check_system()
    await current_poller().enable()
    if handoff is None or handoff.device < 0:
        check_mountpoint(options.mountpoint)
    fs_class = FileSystem if arguments.at or arguments.hide_snapshots else BrowsingFileSystem
    where = os.fsencode(options.mountpoint).decode(errors="replace")  # names are any bytes
    name = mount_client_name(machine_name(), where)
    mode = "ro" if read_only else "rwx" if arguments.exclusive else "rw"  # "x" means exclusive.
    sessions_dir = arguments.sessions if arguments.at is None else None
    cluster_file = Path(arguments.cluster)
    async with (
        entered_under_load(cluster_file, partial(reached, cluster_file, name=name)) as cluster,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(trim_heap_periodically)
        if handoff is not None and handoff.predecessor >= 0:
            await check_volume(cluster, arguments.volume, writable=not read_only)
            await request_release(handoff.predecessor)
        recovery = None if handoff is None else MountRecovery(handoff)
        if recovery is not None:
            await recovery.cache_timeout.wait()
        session_file = None if recovery is None else recovery.session_file
        with session_files(sessions_dir, arguments.volume, session_file) as succession:
            is_successor = handoff is not None and handoff.device >= 0
            if not is_successor:  # A successor finds its client in the handoff log.
                continue_noted_client(succession)
            opening = partial(
                open_volume,
                cluster,
                arguments.volume,
                mode=mode,
                timeout=DEADLINE,
                hard=arguments.hard,
                at=arguments.at,
                user=f"mount {where}",
                succession=succession if recovery is None else recovery.succession(succession),
                watch=True,
                require_encryption=arguments.require_encryption,
                key_cache=None if recovery is None else LoggedKey(recovery.log),
                cache_bytes=arguments.cache << 20,
                clear_privileges=False,
                kernel_times=_has_writeback_cache(arguments, recovery),
                copy_writes=False,  # the transport never reuses the buffer of a write
                durable_close=arguments.durable_close,
                after_conflict=AfterConflict(arguments.after_conflict),
                warm=True,
                make=fs_class if recovery is None else recovery.wrap_factory(fs_class),
            )
            # A successor's attempt consumes the state of its predecessor, so only the supervisor
            # can repeat that attempt, with a new process.
            async with (
                opening() if is_successor else entered_under_load(cluster_file, opening) as volume
            ):
                session = volume.fs.session
                session.on_fenced(lambda _discard, _inos: note_eviction(eviction_of(session)))
                keep_client_note(session, read_only=read_only)
                if outcome is not None:
                    _publish_losses(volume.fs, outcome, has_successor=recovery is not None)
                governor = memory_governor(volume, recovery)
                disk_cache = None
                if arguments.cache_dir:
                    directory = CacheDirectory(Path(arguments.cache_dir), cache_size)
                    disk_cache = volume.chunks.use_disk_cache(directory)
                converting = recoding(volume.fs.session, volume.fs.files, volume.chunks)
                async with (
                    disk_cache.filling() if disk_cache else contextlib.nullcontext(),
                    converting if mode == "rwx" else contextlib.nullcontext(),
                ):
                    on_ready = partial(ready.report, "ready")
                    await serve(
                        volume.fs,
                        options,
                        on_ready,
                        recovery,
                        governor,
                        disk_cache,
                        then_exits=True,
                    )
                    if outcome is not None:
                        outcome.set("")
                log.info("unmounted %s", options.mountpoint)
        nursery.cancel_scope.cancel()


def _has_writeback_cache(arguments: argparse.Namespace, recovery: MountRecovery | None) -> bool:
    """COMPAT(0.4): its exclusive mounts have the cache, and the kernel keeps it in an upgrade."""
    agreement = recovery.requests.agreement if recovery is not None else None
    if agreement is not None:
        return InitFeature.WRITEBACK_CACHE in agreement.features
    # pyfuse3 does not pass on what `OverdraftLimit` needs to stop the writers of a full volume.
    is_possible = arguments.exclusive and (arguments.survive or arguments.transport == KERNEL)
    return bool(is_possible and arguments.writeback_cache)


def _publish_losses(fs: FileSystem, outcome: MountOutcome, *, has_successor: bool) -> None:
    """Keep `outcome` up to date, because a lazy unmount reads it while the process still runs."""
    if_killed = "" if has_successor or fs.read_only else UNFINISHED

    def publish(*_ino: int) -> None:
        outcome.set(describe_losses(fs) or if_killed)

    publish()
    fs.files.errors.listeners.append(publish)
    fs.crashes.listeners.append(publish)


def _detach() -> ReadyNotifier:
    """Continue in a child process.  The parent waits for its status line and then exits."""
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


def main(argv: list[str] | None = None, handoff: SupervisorHandoff | None = None) -> int:
    """Exit status 0 after a clean unmount, 1 after an error, 2 for a wrong command line.

    A mount that is evicted, or has lost its exclusive session, exits with 77.
    A supervisor passes `handoff` to a process that it forks, and `--held` to one that it executes.
    """
    trim_environment()
    arguments = parse(argv)
    # Resolve paths now, because `--daemon` changes the working directory.  A supervisor has already
    # resolved the mount point, and accessing it here would wait for this very process.
    for name in ("log", "mountpoint", "sessions"):
        if getattr(arguments, name) and not ((handoff or arguments.held) and name == "mountpoint"):
            setattr(arguments, name, os.path.realpath(getattr(arguments, name)))
    if arguments.cluster:
        arguments.cluster = str(lasting_path(Path(arguments.cluster)))
    if arguments.cache_dir:  # without an access to its disk, which may hang
        arguments.cache_dir = str(Path(arguments.cache_dir).absolute())
    ready = ReadyNotifier(arguments.ready_fd)
    # A spare process waits here until the supervisor needs it.
    if arguments.held and (handoff := wait_until_called(arguments.held, ready.close)) is None:
        return 0
    if arguments.daemon:
        if arguments.ready_fd is not None:
            sys.stderr.write("error: --daemon and --ready-fd exclude each other\n")
            return 2
        ready = _detach()
    start_logging("debug" if arguments.verbose else "info", arguments.log)
    allow_log_level_changes()
    tune_allocator()
    prepare_for_budget()
    timeslice.set_timeslice(timeslice.SHORT)
    outcome = MountOutcome()
    try:
        trio.run(mount, arguments, ready, handoff, outcome)
    except BaseException as e:
        if is_interrupt(e):  # it arrived before the mount could handle signals
            raise
        causes = list(leaves(e))
        if all(isinstance(cause.__cause__, VolumeDeleted) for cause in causes):
            outcome.set("")
            return 0  # the volume was deleted on purpose, so no data was lost
        if not all(isinstance(cause, DfsError) for cause in causes):
            log.exception("mount failed")
        message = "; ".join(str(cause) or type(cause).__name__ for cause in causes)
        refusal = next(filter(None, map(eviction_behind, causes)), None)
        note_eviction(refusal)  # After the report, the caller may kill this process.
        ready.report(f"error {to_wire(causes[0])[0]}: {message}")
        sys.stderr.write(f"error: {message}\n")
        outcome.set(message)
        if refusal:
            return EVICTED
        is_successor = handoff is not None and handoff.device >= 0
        unavailable = all(isinstance(cause, OUTAGE_ERRORS) for cause in causes)
        return UNAVAILABLE if arguments.hard and is_successor and unavailable else 1
    finally:
        outcome.close()
    return 0
