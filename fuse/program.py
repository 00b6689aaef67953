"""The program `python -m fuse`, which mounts a volume and serves it until it is unmounted.

For a surviving mount, the first process becomes the supervisor (`dfs.fuse.survive.supervisor`). It
runs this program in its children, and passes them a `handoff` of file descriptors, where -1 stands
for none. If the handoff has a `device`, the mount exists already, and this process is the
*successor* of the one that served it. If it has a `predecessor`, that is a connection to another
supervisor, which must release the mount first.

The `outcome` is a message for the command that unmounts. It is empty if no change was lost.
"""

import contextlib
import logging
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

import trio

from dfs.auth.credentials import lasting_path
from dfs.base.idmap import IdMap, parse_anonymous
from dfs.block.memory import lock_code
from dfs.client.cluster.locality import machine_name
from dfs.client.connect import Cluster
from dfs.client.data.rewriting.recode import recoding
from dfs.client.diagnosis import reached
from dfs.client.diskcache.directory import CacheDirectory
from dfs.client.filesystem import Caller, FileSystem
from dfs.client.hard.outages import OUTAGE_ERRORS
from dfs.client.history.browsing import BrowsingFileSystem, UnreachableHistoryFileSystem
from dfs.client.opening import open_volume
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import DEADLINE
from dfs.client.volume import Volume
from dfs.daemon.metrics import parse_listen
from dfs.daemon.metrics_socket import SOCKET_VARIABLE
from dfs.errors import ConfigError, DfsError, VolumeDeleted, leaves, to_wire
from dfs.fuse.arguments import MountArguments, for_mount_processes, parse
from dfs.fuse.closing.last_commit import describe_losses, eviction_of
from dfs.fuse.closing.salvage import keep_copies
from dfs.fuse.closing.saving import ChangeSaver
from dfs.fuse.kernel_clock import KernelClock
from dfs.fuse.memory.governor import memory_governor, prepare_for_budget
from dfs.fuse.mount import MountOptions, serve
from dfs.fuse.mountpoint import check_mountpoint
from dfs.fuse.protocol import InitFeature
from dfs.fuse.session_files import session_files
from dfs.fuse.survive.forked_supervisor import ForkedSupervisor
from dfs.fuse.survive.key_log import LoggedKey
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.survive.spares import SupervisorHandoff, wait_until_called
from dfs.fuse.survive.supervisor import EVICTED, UNAVAILABLE
from dfs.fuse.survive.takeover import check_volume, request_release
from dfs.fuse.transport import KERNEL
from dfs.mounts.client_note import continue_noted_client, keep_client_note
from dfs.mounts.eviction_note import note_eviction
from dfs.mounts.local_waits import entered_under_load
from dfs.mounts.mount_options import find_conflict, parse_cache_size
from dfs.mounts.mount_outcome import UNFINISHED, MountOutcome
from dfs.mounts.saved.applier import DataKey, apply_before_mounting
from dfs.rpc.traffic import mount_client_name
from dfs.system.file_limit import raise_file_limit
from dfs.system.forks import inherited_descriptors
from dfs.system.interrupt import is_interrupt
from dfs.system.log_level import allow_log_level_changes
from dfs.system.logs import start_logging
from dfs.system.memory.allocator import trim_heap_periodically, tune_allocator
from dfs.system.memory.shared_heap import prepare_for_forks, unmap_code
from dfs.system.scheduling import timeslice
from dfs.system.scheduling.poller import current_poller
from dfs.system.systemd import READY, notify, status
from dfs.system.usertext import trim_environment
from dfs.system.vfs.fuse_support import check_system
from dfs.volume.block import fs_type_of
from dfs.volume.grants.evictions import eviction_behind
from dfs.volume.records.session_kinds import MOUNT_PREFIX

log = logging.getLogger("fuse")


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
    arguments: MountArguments,
    ready: ReadyNotifier,
    handoff: SupervisorHandoff | None = None,
    outcome: MountOutcome | None = None,
) -> None:
    """Mount the volume and serve it.  `handoff` comes from the supervisor, if there is one."""
    options = _checked_options(arguments)
    cache_size = parse_cache_size(arguments.cache_size)
    check_system()
    await current_poller().enable()
    is_successor = _is_successor(handoff)
    if not is_successor:
        check_mountpoint(options.mountpoint)
    name = mount_client_name(machine_name(), _shown_path(arguments, options))
    if not arguments.cluster:
        raise ConfigError("no cluster is chosen: pass --cluster FILE, or use `dfs mount`")
    cluster_file = Path(arguments.cluster)
    async with (
        entered_under_load(cluster_file, partial(reached, cluster_file, name=name)) as cluster,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(trim_heap_periodically)
        recovery = None if handoff is None else await _begin_recovery(cluster, arguments, handoff)
        if recovery is not None:
            nursery.start_soon(recovery.log.slabs.trim_periodically)
        if InitFeature.AUTO_INVAL_DATA not in cache_features(arguments, recovery):
            options = replace(options, trust_page_cache=True)
            if recovery is not None:
                recovery.request_last_sweep()
        with _session_files(arguments, recovery) as succession:
            if not is_successor:  # A successor finds its client in the handoff log.
                continue_noted_client(succession)
            if not (is_successor or options.read_only):
                await apply_before_mounting(cluster, cluster_file, options.volume)
            key = DataKey(behind=None if recovery is None else LoggedKey(recovery.log))
            opening = _volume_opener(cluster, arguments, options, succession, recovery, key)
            # A successor's attempt consumes the state of its predecessor, so only the supervisor
            # can repeat that attempt, with a new process.
            async with (
                opening() if is_successor else entered_under_load(cluster_file, opening) as volume
            ):
                if not (options.image or is_successor):
                    _refuse_bare_image(volume.fs, options)
                _keep_notes(volume.fs, options)
                if outcome is not None:
                    _publish_losses(volume.fs, outcome, has_successor=recovery is not None)
                shown = arguments.block_target or options.mountpoint
                saver = ChangeSaver(
                    volume.fs,
                    cluster_file,
                    options.volume,
                    shown,
                    key,
                    in_foreground=arguments.foreground,
                )
                cache = arguments.cache_dir, cache_size
                await _serve_volume(volume, options, ready, recovery, outcome, saver, *cache)
        nursery.cancel_scope.cancel()


def _checked_options(arguments: MountArguments) -> MountOptions:
    """Return the settings of the mount; raises `ConfigError`."""
    read_only = arguments.read_only or arguments.at is not None
    options = MountOptions(
        mountpoint=arguments.mountpoint,
        volume=arguments.volume,
        folder=os.fsencode(arguments.folder),
        read_only=read_only,
        exclusive=arguments.exclusive,
        xattrs=arguments.xattrs,
        acls=arguments.acls,
        relatime=arguments.relatime is not False and not arguments.noatime,
        noexec=arguments.noexec,
        dev=arguments.dev,
        suid=arguments.suid,
        image=arguments.image,
        device=arguments.device,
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
    return options


def _is_successor(handoff: SupervisorHandoff | None) -> bool:
    return handoff is not None and handoff.device >= 0


def _shown_path(arguments: MountArguments, options: MountOptions) -> str:
    """Return the mount point as valid text. Its name may have any bytes."""
    return os.fsencode(arguments.block_target or options.mountpoint).decode(errors="replace")


def _session_mode(options: MountOptions) -> Literal["ro", "rw", "rwx"]:
    if options.read_only:
        return "ro"
    return "rwx" if options.exclusive else "rw"


async def _begin_recovery(
    cluster: Cluster, arguments: MountArguments, handoff: SupervisorHandoff
) -> MountRecovery:
    """Return the state that the supervisor keeps, once this process may open the volume."""
    if handoff.predecessor >= 0:
        await check_volume(cluster, arguments.volume, writable=not arguments.read_only)
        await request_release(handoff.predecessor)
    recovery = MountRecovery(handoff, keep_copies=partial(keep_copies, arguments=arguments))
    await recovery.cache_timeout.wait()
    return recovery


def _session_files(
    arguments: MountArguments, recovery: MountRecovery | None
) -> contextlib.AbstractContextManager[SessionRecovery]:
    directory = arguments.sessions if arguments.at is None else None
    inherited = None if recovery is None else recovery.session_file
    return session_files(directory, arguments.volume, inherited)


def _file_system_class(
    arguments: MountArguments, recovery: MountRecovery | None
) -> type[FileSystem]:
    if arguments.at or arguments.hide_snapshots:
        return FileSystem
    if arguments.snapshots:
        return BrowsingFileSystem
    # COMPAT(0.7): an earlier process of this mount may have provided `.snapshots` unasked.
    return FileSystem if recovery is None or recovery.device < 0 else UnreachableHistoryFileSystem


def _volume_opener(
    cluster: Cluster,
    arguments: MountArguments,
    options: MountOptions,
    succession: SessionRecovery,
    recovery: MountRecovery | None,
    key: DataKey,
) -> Callable[[], contextlib.AbstractAsyncContextManager[Volume]]:
    """Return a function that makes one attempt to open the volume."""
    fs_class = _file_system_class(arguments, recovery)
    kernel_times = InitFeature.WRITEBACK_CACHE in cache_features(arguments, recovery)
    return partial(
        open_volume,
        cluster,
        arguments.volume,
        mode=_session_mode(options),
        timeout=DEADLINE,
        hard=arguments.hard,
        retries_chunks=True,
        at=arguments.at,
        image=arguments.image,
        user=MOUNT_PREFIX + _shown_path(arguments, options),
        succession=succession if recovery is None else recovery.succession(succession),
        watch=True,
        require_encryption=arguments.require_encryption,
        key_cache=key,
        cache_bytes=arguments.cache << 20,
        clear_privileges=False,
        kernel_times=kernel_times,
        time_ns=KernelClock().time_ns if kernel_times else None,
        copy_writes=False,  # the transport never reuses the buffer of a write
        coherent_writes=True,
        durable_close=arguments.durable_close,
        after_conflict=AfterConflict(arguments.after_conflict),
        warm=True,
        make=fs_class if recovery is None else recovery.wrap_factory(fs_class),
    )


def _refuse_bare_image(fs: FileSystem, options: MountOptions) -> None:
    """A front end that does not know the type would show programs the image, not their files."""
    if fs_type := fs_type_of(fs.session.params):
        raise ConfigError(
            f"volume {options.volume} is a block volume of type {fs_type}: use `dfs mount`, or name"
            " the type with Docker's option `block`, or with `csi.fsType` or `volumeMode: Block`"
        )


def _keep_notes(fs: FileSystem, options: MountOptions) -> None:
    """Record the mount's client, and its eviction when that happens, for later mounts."""
    session = fs.session
    session.on_fenced(lambda _discard, _inos: note_eviction(eviction_of(session)))
    keep_client_note(session, read_only=options.read_only)


async def _serve_volume(
    volume: Volume,
    options: MountOptions,
    ready: ReadyNotifier,
    recovery: MountRecovery | None,
    outcome: MountOutcome | None,
    saver: ChangeSaver,
    cache_dir: str | None,
    cache_size: int | None,
) -> None:
    """Serve an open volume, together with its background work, until it is unmounted."""
    if options.image:
        await trio.to_thread.run_sync(lock_code, log.warning)
    governor = memory_governor(volume, recovery)
    volume.chunks.connect_local_servers()
    disk_cache = None
    if cache_dir:
        directory = CacheDirectory(Path(cache_dir), cache_size)
        disk_cache = volume.chunks.use_disk_cache(directory)
    converting = recoding(volume.fs.session, volume.fs.files, volume.chunks)
    async with (
        disk_cache.filling() if disk_cache else contextlib.nullcontext(),
        converting if _session_mode(options) == "rwx" else contextlib.nullcontext(),
    ):
        on_ready = partial(ready.report, "ready")
        await serve(
            volume.fs,
            options,
            on_ready,
            recovery,
            governor,
            disk_cache,
            saver=saver,
            then_exits=True,
        )
        if outcome is not None:
            outcome.set("")
    log.info("unmounted %s", options.mountpoint)


def cache_features(arguments: MountArguments, recovery: MountRecovery | None) -> InitFeature:
    """Return which of WRITEBACK_CACHE and AUTO_INVAL_DATA the mount has.

    The kernel sends INIT only once, so a successor continues with its result, whatever the
    arguments say. COMPAT(0.4): its exclusive mounts have the writeback cache without the option.
    """
    both = InitFeature.WRITEBACK_CACHE | InitFeature.AUTO_INVAL_DATA
    agreement = recovery.requests.agreement if recovery is not None else None
    if agreement is not None:
        return agreement.features & both
    # pyfuse3 always asks for AUTO_INVAL_DATA, and does not pass on what `OverdraftLimit` needs to
    # stop the writers of a full volume.
    is_possible = arguments.exclusive and (arguments.survive or arguments.transport == KERNEL)
    if is_possible and arguments.writeback_cache:
        return both  # Its cached reads need no request, so trusting the pages would gain nothing.
    if is_possible and arguments.trust_page_cache:
        return InitFeature(0)
    return InitFeature.AUTO_INVAL_DATA


def _publish_losses(fs: FileSystem, outcome: MountOutcome, *, has_successor: bool) -> None:
    """Keep `outcome` up to date, because a lazy unmount reads it while the process still runs."""
    if_killed = "" if has_successor or fs.read_only else UNFINISHED

    def publish(*_ino: int) -> None:
        outcome.set(describe_losses(fs) or if_killed)

    publish()
    fs.files.errors.listeners.append(publish)
    fs.crashes.listeners.append(publish)


def _detach() -> int:
    """Continue in a child process, and return the pipe on which the parent awaits its status."""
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
    return write


def _resolve_paths(arguments: MountArguments, *, is_supervised: bool) -> None:
    """Make the paths absolute, because `--daemon` changes the working directory."""
    if arguments.log:
        arguments.log = os.path.realpath(arguments.log)
    # A supervisor has resolved the mount point, and an access would wait for this very process.
    if arguments.mountpoint and not is_supervised:
        arguments.mountpoint = os.path.realpath(arguments.mountpoint)
    if arguments.sessions:
        arguments.sessions = os.path.realpath(arguments.sessions)
    if arguments.cluster:
        arguments.cluster = str(lasting_path(Path(arguments.cluster)))
    if arguments.cache_dir:  # without an access to its disk, which may hang
        arguments.cache_dir = str(Path(arguments.cache_dir).absolute())


def _supervise(arguments: MountArguments) -> int:
    """Become the supervisor. Its forks share the loaded program, so surviving costs little."""
    inherited = inherited_descriptors()  # The caller may have named one, as in /dev/fd/3.
    words = for_mount_processes(arguments)
    prepare_for_forks()
    unmap_code()
    return ForkedSupervisor(words, None, main, inherited).run()


def main(argv: list[str] | None = None, handoff: SupervisorHandoff | None = None) -> int:
    """Exit status 0 after a clean unmount, 1 after an error, 2 for a wrong command line.

    A mount that is evicted, or has lost its exclusive session, exits with 77.
    A supervisor passes `handoff` to a process that it forks, and `--held` to one that it executes.
    """
    trim_environment()
    arguments = parse(argv)
    is_supervised = bool(handoff or arguments.held)
    _resolve_paths(arguments, is_supervised=is_supervised)
    if arguments.daemon:
        if arguments.ready_fd is not None:
            sys.stderr.write("error: --daemon and --ready-fd exclude each other\n")
            return 2
        arguments.ready_fd = _detach()
    if arguments.survive and not is_supervised:
        return _supervise(arguments)
    ready = ReadyNotifier(arguments.ready_fd)
    # A spare process waits here until the supervisor needs it.
    if arguments.held and (handoff := wait_until_called(arguments.held, ready.close)) is None:
        return 0
    start_logging("debug" if arguments.verbose else "info", arguments.log)
    allow_log_level_changes()
    raise_file_limit()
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
        unavailable = all(isinstance(cause, OUTAGE_ERRORS) for cause in causes)
        return UNAVAILABLE if _is_successor(handoff) and unavailable else 1
    finally:
        outcome.close()
    return 0
