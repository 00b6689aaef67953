"""Starts, probes and stops the mount processes of this machine.

The service accesses a mount only through a child process, because a process that waits for a FUSE
reply cannot be killed.

A *target* is a mount point. Containers keep their own copies of a mount, so one target can have
several mounts, which their *device* numbers tell apart. A mount is *dead* if its process has ended.
It is *fenced* if it fails every call until it is mounted again, as after an eviction of its client.
A *takeover* moves a running mount from one container of the service to another.
`targets/stacks.py` has what differs for a block volume, whose process serves the image mount.
"""

import contextlib
import errno
import logging
import math
import os
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from dfs.admin.local import ClusterDir, ManagedProcess
from dfs.admin.mounting.mount_points import release, try_to_protect
from dfs.admin.mounting.mounts import check_mount_point, forget_dead, start_mount
from dfs.admin.mounting.unmount import is_hard, unmount
from dfs.block.building import BlockVolumeSpec
from dfs.block.memory_checks import check_local_daemons
from dfs.block.options import divide
from dfs.block.upper import has_stopped
from dfs.daemon.metrics_socket import SOCKET_VARIABLE
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError, DeadlineExceeded, DfsError, InUse
from dfs.mounts import client_note, fence_note
from dfs.mounts.eviction_note import NOTE_VARIABLE, read_eviction
from dfs.mounts.mount_users import other_namespaces
from dfs.mounts.saved import directory as saved_changes
from dfs.mounts.serving import devices_served_elsewhere
from dfs.mountservice.containers import ContainerMounts
from dfs.mountservice.forking import ForkServerClient
from dfs.mountservice.holders import describe_holders, refuse_evicted
from dfs.mountservice.memory import budget_variables
from dfs.mountservice.mount import MountRequest
from dfs.mountservice.mount_logs import describe_log
from dfs.mountservice.targets import dead_mounts
from dfs.mountservice.targets.files import (
    CREDENTIAL,
    DEVICE,
    EVICTED,
    KEY,
    METRICS,
    STACKS,
    TargetFiles,
)
from dfs.mountservice.targets.processes import EXIT_TIMEOUT as EXIT_TIMEOUT
from dfs.mountservice.targets.processes import (
    MountProcess,
    ProcessHandle,
    end_fenced,
    newest_process,
)
from dfs.mountservice.targets.stack_builder import look_up
from dfs.mountservice.targets.stacks import BlockTarget, release_retired_stacks
from dfs.system.forks import is_descendant
from dfs.system.usertext import split_pem, with_cluster
from dfs.system.vfs import pathcheck
from dfs.system.vfs.kernel_locks import write_lock_holders
from dfs.system.vfs.mountinfo import KIND, canonical, mounts, mounts_at
from dfs.system.vfs.mountinfo import MountEntry as MountedThere
lazy from dfs.mounts.saved.applier import DataKey, start_applier

log = logging.getLogger(__name__)

SURVEY_INTERVAL = 3.0  # seconds between scans for the nested mounts of containers
PROBE_TIMEOUT = 5.0  # seconds for a mount to answer statfs
THREADS = 64  # mounts that start or end at once
MAX_ENCRYPTED_STARTS = 8  # at once, because each process needs 32 MiB more for scrypt
MAX_TAKEOVERS = 4  # at once, so that the pause of each mount stays short
TAKEOVER_TIMEOUT = 90.0  # seconds; the new supervisor gives up earlier
GONE = "nothing is mounted there"
DEAD = "its process has ended"
REFUSED = os.strerror(errno.EACCES)  # begins the problem of a mount whose access was revoked
_DEAD = (os.strerror(errno.ENOTCONN), os.strerror(errno.ECONNABORTED))


class LocalMountBackend:
    """The real `MountBackend`.  Each `target` is absolute and has no symbolic links."""

    def __init__(
        self, state: Path, secrets: Path, cluster: Path | None, flags: Sequence[str] = ()
    ) -> None:
        """`state` holds pid files and logs, `secrets` is on a tmpfs, `cluster` is the default.

        Every mount process gets `flags`, which may be options that requests must not set.
        """
        self._flags = flags
        self._runtime_dir = ClusterDir(state)
        self._files = TargetFiles(secrets)
        self._cluster = cluster
        self._saved_changes = state / saved_changes.NAME
        self._probes: dict[str, subprocess.Popen[bytes]] = {}  # still waiting for a reply
        self._dead: dict[str, list[MountedThere]] = {}  # containers may still have these
        self._containers = ContainerMounts(state / "nested.json", self._files.fenced_devices)
        self._limiter = trio.CapacityLimiter(THREADS)
        # A block volume can wait for space for days, and must leave `_limiter` to the other mounts.
        self._starting_stacks = trio.CapacityLimiter(THREADS)
        self._ending_stacks = trio.CapacityLimiter(math.inf)  # Each target has at most one thread.
        self._encrypted_starts = trio.Semaphore(MAX_ENCRYPTED_STARTS)
        self._takeovers = trio.Semaphore(MAX_TAKEOVERS)
        self._own_supervisors: dict[str, int] = {}  # process IDs by target, which save a search
        self._fork_server = ForkServerClient()

    async def watch_containers(self) -> None:
        """Keep the record of nested mounts current, until cancelled."""
        while True:
            await trio.sleep(SURVEY_INTERVAL)
            try:
                await self._run(self._survey)
            except DfsError as e:
                log.warning("the mounts of containers cannot be recorded: %s", e)

    def _survey(self) -> None:
        release_retired_stacks(self._files)
        have_mounts = any(pathcheck.matching(self._files.directory, f"*{DEVICE}"))
        if have_mounts or self._containers.has_record:
            self._containers.survey()

    def _block(self, target: str) -> BlockTarget | None:
        is_block = pathcheck.exists(self._files.path(target, STACKS))
        return BlockTarget(self._files, target) if is_block else None

    def _served_path(self, target: str) -> str:
        """Return the mount point of a target's mount process."""
        block = self._block(target)
        return str(block.image_mount) if block else target

    async def canonical(self, target: str) -> str:
        """Resolve the symbolic links in a target."""
        return str(await self._run(canonical, Path(target)))

    async def find(self, target: str) -> ProcessHandle | None:
        """Return the newest mount process of a target.  Older ones serve detached mounts."""
        return await self._run(newest_process, self._served_path(target))

    async def start(self, target: str, mount: MountRequest, timeout: float) -> ProcessHandle:
        """Mount a volume and return when it is served.  After an error, nothing new is mounted.

        After a crash, the mount is the same client as before, which the cluster may refuse, and
        it replaces the dead one in containers too.  After a fence, it is a new client, which only
        containers that start later get.
        """
        if mount.block:
            file, name, _ = self._command_line(target, mount)
            volume = await look_up(file, name, mount.block, timeout)
            run = partial(self._start_stack, target, mount, volume, timeout)
            return await self._run(run, limiter=self._starting_stacks)
        return await self._start_in_turn(self._start_mount, target, mount, timeout)

    async def _start_in_turn[T](
        self,
        start: Callable[[str, MountRequest, float], T],
        target: str,
        mount: MountRequest,
        timeout: float,
    ) -> T:
        """Call a function that starts a mount process, within the limits on concurrent starts."""
        run = partial(start, target, mount, timeout)
        if not pathcheck.exists(self._files.path(target, KEY)):
            return await self._run(run)
        with trio.move_on_after(timeout) as waiting:
            await self._encrypted_starts.acquire()
        if waiting.cancelled_caught:
            raise DeadlineExceeded(
                f"{mount.volume} is waiting for {MAX_ENCRYPTED_STARTS} other encrypted volumes to"
                " be mounted: try again"
            )
        try:
            return await self._run(run)
        finally:
            self._encrypted_starts.release()

    def _start_mount(self, target: str, mount: MountRequest, timeout: float) -> ProcessHandle:
        where = Path(target)
        if self.fence_reason(target):
            self._give_up_fenced(target, mount)
        else:
            self._require_no_lock_holders(target, mount)
        self._clear(where)  # any access to a dead mount would fail
        if not mounts_at(where):
            where.mkdir(parents=True, exist_ok=True)
        check_mount_point(where)
        try_to_protect(where)
        try:
            pid = self._start_process(target, mount, timeout)
        except BaseException:
            self._clear(where)
            raise
        self._files.path(target, EVICTED).unlink(missing_ok=True)
        self._replace_in_containers(target)
        return MountProcess(pid)

    def _start_stack(
        self, target: str, mount: MountRequest, volume: BlockVolumeSpec, timeout: float
    ) -> ProcessHandle:
        _, options = divide([*mount.arguments(), *self._flags])
        if not options.read_only:
            check_local_daemons(self.access_file(target, mount))
        start = partial(self._start_in_turn, self._start_process, target, mount, timeout)
        start_image_mount = partial(trio.from_thread.run, start)
        pid = BlockTarget(self._files, target).start(volume, options, start_image_mount)
        self._drop_probe(target)
        return MountProcess(pid)

    def _start_process(self, target: str, mount: MountRequest, timeout: float) -> int:
        forget_dead(self._runtime_dir)
        file, volume, arguments = self._command_line(target, mount)
        return start_mount(
            file,
            volume,
            Path(self._served_path(target)),
            arguments,
            place=self._runtime_dir,
            timeout=timeout,
            launch=self._fork_server.launch,
            shown=Path(target),
            variables=self._variables(target),
        )

    def _require_no_lock_holders(self, target: str, mount: MountRequest) -> None:
        """Raise `InUse` while a new mount would let a second program take a lock of the dead one.

        The kernel keeps the locks of an exclusive mount until their holders close the files.
        """
        device = self._files.latest_device(target)
        holders = write_lock_holders(device) if device else []
        # Without containers, the number may be that of another file system by now.
        if holders and self._files.containers_with(device, target):
            raise InUse(
                f"the mount of {mount.volume} on {target} has died, and returns when no program"
                f" holds a lock on it: restart {describe_holders(holders)}"
            )

    def _give_up_fenced(self, target: str, mount: MountRequest) -> None:
        """Prepare for a new client in place of a fenced mount; raises `Forbidden` or `InUse`.

        An evicted mount stays until its containers have stopped.  Kubelet repeats its requests for
        as long as it knows a pod, and would otherwise take an exclusive volume back for a pod that
        is running elsewhere by now.
        """
        if reason := read_eviction(self._files.path(target, EVICTED)):
            device = self._files.latest_device(target)
            if holders := self._files.containers_with(device, target):
                refuse_evicted(mount.volume, target, holders, reason)
            if device:  # This note outlasts the replacement, until no bind mount is left.
                fence_note.write_service_note(
                    self._files.path(target, fence_note.SUFFIX), device, reason
                )
            self._end(target, lazy=False)
        self._dead.pop(target, None)
        self._containers.forget(target)
        self._files.path(target, client_note.SUFFIX).unlink(missing_ok=True)

    async def take_over(self, container: int, target: str, mount: MountRequest) -> None:
        """Move a running mount into the container with this main process, unless it is there.

        Raises `DfsError`, after which the other container continues to serve the mount.
        """

        def find_elsewhere() -> ManagedProcess | None:
            if is_descendant(self._own_supervisors.get(target, 0), container):
                return None
            for process in self._supervisors(target):
                if pid := process.pid():
                    if not is_descendant(pid, container):
                        return process
                    self._own_supervisors[target] = pid
            return None

        def run(process: ManagedProcess) -> None:
            file, volume, arguments = self._command_line(target, mount)
            start_mount(
                file,
                volume,
                Path(self._served_path(target)),
                arguments,
                place=self._runtime_dir,
                timeout=TAKEOVER_TIMEOUT,
                variables=self._variables(target),
                launch=partial(self._fork_server.launch, take_over=True),
                replacing=process,
                shown=Path(target),
            )

        if elsewhere := await self._run(find_elsewhere):
            async with self._takeovers:
                await self._run(run, elsewhere)
            log.info("took over %r", mount)

    def _supervisors(self, target: str) -> list[ManagedProcess]:
        served = self._served_path(target)
        return [
            process
            for process, where in self._runtime_dir.mounts()
            if where == served and process.pid() is not None
        ]

    def _replace_in_containers(self, target: str) -> None:
        """Replace the target's earlier mounts in containers with the new one.

        These are the mounts that died, and also the last one, which may have been unmounted when
        the service's own container stopped.
        """
        new = mounts_at(target)[-1]
        before = {mount.device: mount for mount in self._dead.pop(target, [])}
        with contextlib.suppress(FileNotFoundError):
            device = self._files.path(target, DEVICE).read_text()
            before.setdefault(device, MountedThere(device, target, KIND, new.source))
        fenced = self.fences(target)
        dead = [mount for device, mount in before.items() if device not in fenced]
        self._containers.replace_dead(new, dead)
        self._files.dead(target).add(mount.device for mount in dead)
        self._files.note_device(target, new.device)

    def fences(self, target: str) -> dict[str, str]:
        """See `TargetFiles.fences`."""
        block = self._block(target)
        return block.fences() if block else self._files.fences(target)

    def fence_reason(self, target: str) -> str:
        """See `TargetFiles.fence_reason`."""
        block = self._block(target)
        return block.fence_reason() if block else self._files.fence_reason(target)

    async def holders(self, target: str) -> list[int]:
        """Return a process of each container that has a fenced mount of the target."""
        if block := self._block(target):
            return await self._run(block.holders)

        def run() -> list[int]:
            return [
                pid
                for each in self.fences(target)
                for pid in self._files.containers_with(each, target)
            ]

        return await self._run(run)

    async def containers_of(self, target: str) -> list[int]:
        """Return a process of each container that has the target's latest mount."""
        if block := self._block(target):
            return await self._run(block.containers)
        return await self._run(
            lambda: self._files.containers_with(self._files.latest_device(target), target)
        )

    async def users_of_dead(self, target: str) -> list[int]:
        """Return a process of each container that still uses a dead, replaced mount of a target."""

        def run() -> list[int]:
            taken = self._files.devices() | devices_served_elsewhere(target)
            taken |= self._containers.live_devices()
            dead = self._files.dead(target)
            if not (users := dead.users(self._files.latest_device(target), taken)):
                dead.forget_if_old()
            return users

        return (
            await self._run(run)
            if pathcheck.exists(self._files.path(target, dead_mounts.SUFFIX))
            else []
        )

    async def end_unused_fenced(self, target: str) -> None:
        """End the target's fenced mounts that no container has, and forget the replaced ones."""

        def run() -> None:
            self._uncover(target)
            replaced = self.fences(target).keys() - {self._files.latest_device(target)}
            if not replaced:
                return
            tables = [mounts(), *(table for _, _, table in other_namespaces())]
            used = {  # see `is_in_container`
                mount.device
                for table in tables
                for mount in table
                if mount.kind == KIND and not mount.point.endswith(target)
            }
            # The kernel gives the number of a mount that has ended to the next one.
            reused = self._files.devices() | devices_served_elsewhere(target)
            unused = replaced - (used - reused)
            end_fenced(target, unused)
            for device in unused:
                (self._files.path(target, fence_note.SUFFIX) / device).unlink(missing_ok=True)

        if block := self._block(target):
            await self._run(block.remove_unused)
        elif self.fences(target):
            await self._run(run)

    def _uncover(self, target: str) -> None:
        """Unmount an unused fenced mount. The target stays fenced until a request replaces it.

        A restarted kubelet stages each volume again, but only if it can `stat` the target. It would
        never send that request, nor unstage a volume for which a pod waits.
        """
        if not (mounts_at(target) and self.fence_reason(target)):
            return
        if not self._files.containers_with(self._files.latest_device(target), target):
            try:
                self._end(target, lazy=False)
            except InUse as e:
                log.debug("a program outside containers has the fenced mount: %s", e)

    def _command_line(self, target: str, mount: MountRequest) -> tuple[Path, str, list[str]]:
        """Return the cluster file, the volume name and the flags for the mount process."""
        volume = mount.volume.partition(":")[0]
        arguments = [*mount.arguments(), *self._flags]
        if mount.block:
            arguments, _ = divide(arguments)
            arguments.append(f"--block-target={target}")
        return self.access_file(target, mount), volume, arguments

    def access_file(self, target: str, mount: MountRequest) -> Path:
        """Return the cluster file, or the mount's own credential, with which a mount connects."""
        own = self._files.path(target)
        return own if pathcheck.exists(own) else self.cluster_file(mount.cluster)

    def metrics_socket(self, target: str) -> Path:
        """Return the socket of a target's mount process, which is the same in every container."""
        return self._files.path(target, METRICS)

    def _variables(self, target: str) -> dict[str, str]:
        metrics = {SOCKET_VARIABLE: str(self.metrics_socket(target))}
        note = {NOTE_VARIABLE: str(self._files.path(target, EVICTED))}
        saved = {saved_changes.VARIABLE: str(self._saved_changes)}
        return self._key(target) | budget_variables(self._files.directory) | metrics | note | saved

    def apply_saved_changes(self) -> None:
        """Start to apply what mounts have saved before the service's container or host ended."""
        for saved in saved_changes.find_saved(self._saved_changes):
            start_applier(saved, self._cluster, DataKey())

    def _key(self, target: str) -> dict[str, str]:
        """Return the environment variables that give the mount process its key, if it has one."""
        from dfs.client import encryption  # most mounts need none of the client

        key = self._files.path(target, KEY)
        return {encryption.FILE: str(key), encryption.COMMAND: ""} if pathcheck.exists(key) else {}

    def cluster_file(self, chosen: str | None) -> Path:
        """Return the `chosen` cluster file, or else the service's; raises `ConfigError`."""
        file = Path(chosen) if chosen else self._cluster
        if file is None:
            raise ConfigError(
                "no cluster is selected: name its file in the request, or start the mount service"
                " with --cluster"
            )
        return file

    def _clear(self, where: Path) -> None:
        """Unmount the dead mounts at a path, and remember them for replacement in containers."""
        while self._probe(str(where)) == DEAD:
            self._containers.survey()  # while the dead mount still shows where its copies came from
            self._dead.setdefault(str(where), []).append(mounts_at(where)[-1])
            unmount(where, lazy=True)

    async def probe(self, target: str) -> str:
        """Probe a mount; returns its problem, or "" if it responds."""
        if block := self._block(target):
            return await self._run(self._probe_stack, target, block)
        return await self._run(self._probe, target)

    def _probe_stack(self, target: str, block: BlockTarget) -> str:
        """Probe the image mount. The file system above it answers even after a failure."""
        is_complete = block.adopt()
        problem = self._probe(target)
        if is_complete and not problem and any(map(has_stopped, mounts_at(target))):
            log.warning("the kernel has stopped the file system on %s: see `dmesg`", target)
            problem = DEAD  # Only a new mount repairs it.
        if problem == DEAD:
            block.remove_dead_image_mount()
        if is_complete and problem not in (GONE, DEAD):
            return problem
        return DEAD if block.is_mounted() else GONE

    def _drop_probe(self, target: str) -> None:
        """Forget the probe of an image mount that has ended, which would condemn the next one."""
        if child := self._probes.pop(target, None):
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.communicate(timeout=PROBE_TIMEOUT)

    def _probe(self, target: str) -> str:
        served = self._served_path(target)
        mounted = mounts_at(served)
        if not mounted or mounted[-1].kind != KIND:
            return GONE
        child = self._probes.pop(target, None) or subprocess.Popen(  # noqa: S603 - no shell
            ["stat", "--file-system", "--", served],  # noqa: S607 - the system's
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env={**os.environ, "LC_ALL": "C"},  # the error message is parsed below
        )
        try:
            _, answer = child.communicate(timeout=PROBE_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._probes[target] = child
            return self._with_cause(target, "it does not answer")
        message = answer.decode(errors="replace").strip()
        if any(text in message for text in _DEAD):
            return DEAD
        return message and self._with_cause(target, message.rpartition(": ")[2])

    def _with_cause(self, target: str, symptom: str) -> str:
        """Add what the mount process has logged, because the kernel passes on only an errno."""
        logs = [process.log for process in self._supervisors(target)]
        return "; ".join([symptom, *map(describe_log, logs)])

    async def end(self, target: str, *, lazy: bool = False) -> None:
        """Unmount, and return when all writes are committed; raises `InUse` or the write error.

        With `lazy`, programs that still use the mount keep it until they exit.
        """
        limiter = self._ending_stacks if self._block(target) else self._limiter
        await self._run(partial(self._end, target, lazy=lazy), limiter=limiter)

    def _end(self, target: str, *, lazy: bool) -> None:
        self._dead.pop(target, None)
        self._own_supervisors.pop(target, None)
        if block := self._block(target):
            block.end(lazy=lazy)
            self._drop_probe(target)
            forget_dead(self._runtime_dir)
            return
        process = newest_process(target)
        if any(mount.kind == KIND for mount in mounts_at(target)[-1:]):
            dead = self._probe(target) == DEAD
            fenced = bool(self.fence_reason(target))
            # During an outage, the probe itself would keep a hard mount busy for ever.
            hard = process is not None and is_hard(process.pid)
            stuck_probe = self._probes.pop(target, None) if hard and not lazy else None
            try:  # a lazy unmount would not wait for a slow commit
                unmount(Path(target), lazy=dead, force=stuck_probe is not None)
            except InUse:
                if not lazy:
                    raise
                unmount(Path(target), lazy=True)
            except DfsError as e:
                if not fenced or mounts_at(target):
                    raise
                log.warning("%s", e)  # The loss is old, and must not hold up the container.
            finally:
                if stuck_probe is not None:
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        stuck_probe.communicate(timeout=PROBE_TIMEOUT)
        self._containers.forget(target)
        if process is not None and not lazy:
            process.end()
        if fences := self.fences(target):
            end_fenced(target, fences)
        forget_dead(self._runtime_dir)

    async def is_in_container(self, target: str) -> bool:
        """Whether a container has the target's latest mount, even if that mount is dead."""
        return bool(await self.containers_of(target))

    def keep_secret(self, target: str, mount: MountRequest) -> None:
        """Store a mount's own credential and key for this start and for later restarts."""
        try:
            if mount.key is not None:
                replace_file(self._files.path(target, KEY), mount.key, secret=True)
            if mount.credential is None:
                return
            cluster, pem = split_pem(mount.credential, "the mount's credential")
            text = cluster + b"\n" + pem
            if not cluster:  # the credential lacks the cluster's addresses
                text = with_cluster(pem, self.cluster_file(mount.cluster))
            file = self._files.path(target)
            if (
                not pathcheck.exists(file) or file.read_bytes() != text
            ):  # A new file causes a reconnect.
                replace_file(file, text, secret=True)
        except OSError as e:
            raise ConfigError(f"the secrets of a mount cannot be saved: {e}") from e

    def with_secret(self, target: str, mount: MountRequest) -> MountRequest:
        """Return a request with the credential and key that `keep_secret` stored for a target."""
        files = (self._files.path(target, kind) for kind in (CREDENTIAL, KEY))
        try:
            credential, key = (
                file.read_bytes() if pathcheck.exists(file) else None for file in files
            )
        except OSError as e:
            raise ConfigError(f"the secrets of a mount cannot be read: {e}") from e
        return replace(mount, credential=credential, key=key)

    def release_target(self, target: str) -> None:
        """Undo the protection of `start`, so that kubelet or the plugin can remove the target."""
        try:
            if not mounts_at(target):  # otherwise the directory belongs to another mount
                release(Path(target))
            BlockTarget(self._files, target).remove_directory()
        except (ConfigError, OSError) as e:
            log.warning("%s", e)

    def forget_secret(self, target: str) -> None:
        """Delete the files that the service keeps for a target in the secrets directory."""
        if block := self._block(target):
            block.forget()
        self._files.forget(target)

    async def _run[T](
        self, function: Callable[..., T], *args: object, limiter: trio.CapacityLimiter | None = None
    ) -> T:
        """Run in a thread that shutdown abandons; the next service discovers the outcome."""
        try:
            return await trio.to_thread.run_sync(
                function, *args, abandon_on_cancel=True, limiter=limiter or self._limiter
            )
        except OSError as e:
            raise DfsError(f"{e.filename}: {e.strerror}" if e.filename else str(e)) from e
