"""What the kernel and the processes of this machine say of mounts, and making and ending them.

Only a process of its own ever looks at a mount: who waits for the answer of a FUSE file system
cannot be killed.
"""

import contextlib
import errno
import hashlib
import logging
import os
import select
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol, TypeVar

import trio

from dfs.admin.fstab import program_arguments
from dfs.admin.local import ClusterDir
from dfs.admin.mount_users import copies
from dfs.admin.mounts import check_mount_point, forget_dead, serving, start_mount
from dfs.admin.sharedfile import replace_file
from dfs.admin.unmount import unmount
from dfs.errors import ConfigError, DeadlineExceeded, DfsError
from dfs.mountservice.containers import ContainerMounts
from dfs.mountservice.mount import MountRequest
from dfs.system import linux
from dfs.system.mountinfo import KIND, canonical, mounts_at
from dfs.system.mountinfo import MountEntry as MountedThere
from dfs.system.usertext import split_pem, with_cluster

log = logging.getLogger(__name__)

T = TypeVar("T")
CREDENTIAL, KEY = ".dfs", ".key"  # how files with secrets end
DEVICE = ".device"  # and one with the number of the file system that was mounted last
SURVEY_INTERVAL = 3.0  # seconds between scans for the nested mounts of containers
PROBE_TIMEOUT = 5.0  # seconds in which a mount is to say how full it is
EXIT_TIMEOUT = 60.0  # seconds in which a mount is to commit what it has
THREADS = 64  # mounts that start or end at once
MAX_ENCRYPTED_STARTS = (
    8  # mounts with a key that start at once: each process needs 32 MiB more for scrypt
)
GONE = "nothing is mounted there"
DEAD = "its process has ended"
_DEAD = (os.strerror(errno.ENOTCONN), os.strerror(errno.ECONNABORTED))


class ProcessHandle(Protocol):
    """The process of a mount."""

    @property
    def age(self) -> float:
        """Seconds since it was started."""
        ...

    async def wait_ended(self) -> None:
        """Return once it has ended."""
        ...


class MountProcess:
    """One that runs, ours or one that a service before us has started."""

    def __init__(self, pid: int) -> None:
        """Raises `OSError` if it has ended."""
        self.pid = pid
        self._began = _began(pid)
        self._descriptor = linux.pidfd_open(pid)

    @property
    def age(self) -> float:
        """See `ProcessHandle`."""
        return time.clock_gettime(time.CLOCK_BOOTTIME) - self._began

    async def wait_ended(self) -> None:
        """See `ProcessHandle`."""
        await trio.lowlevel.wait_readable(self._descriptor)

    def end(self) -> None:
        """Have it commit and end, if it goes on after it was unmounted.

        Whoever has a copy of the machine's mounts, as containers that are shown its whole tree do,
        would keep it, and an exclusive one from being used elsewhere.  Raises `DfsError`.
        """
        with contextlib.suppress(ProcessLookupError):
            linux.pidfd_send_signal(self._descriptor, signal.SIGTERM)
        if not select.select([self._descriptor], [], [], EXIT_TIMEOUT)[0]:
            raise DfsError(f"process {self.pid} still serves an unmounted volume and does not exit")

    def __del__(self) -> None:
        """Let go of it."""
        if hasattr(self, "_descriptor"):
            os.close(self._descriptor)


def _newest(target: str) -> MountProcess | None:
    found = []
    for pid in serving(Path(target)):
        with contextlib.suppress(OSError):
            found.append(MountProcess(pid))
    return min(found, key=lambda process: process.age, default=None)


def _began(pid: int) -> float:
    """When a process was started, in seconds since the machine was."""
    after_name = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2]
    return int(after_name.split()[19]) / os.sysconf("SC_CLK_TCK")


class LocalMountBackend:
    """This machine; a `target` is absolute and without symbolic links."""

    def __init__(self, state: Path, secrets: Path, cluster: Path | None) -> None:
        """`state`: for pid files and logs; `secrets`: on a tmpfs; `cluster`: of most mounts."""
        self._place = ClusterDir(state)
        self._secrets = secrets
        self._cluster = cluster
        self._visitors: dict[str, subprocess.Popen[bytes]] = {}  # that got no answer yet
        self._dead: dict[str, list[MountedThere]] = {}  # what containers may have instead
        self._containers = ContainerMounts(state / "nested.json")
        self._limiter = trio.CapacityLimiter(THREADS)
        self._keyed = trio.Semaphore(MAX_ENCRYPTED_STARTS)

    async def watch_containers(self) -> None:
        """Keep the record of nested mounts current, until cancelled."""
        while True:
            await trio.sleep(SURVEY_INTERVAL)
            try:
                await self._run(self._survey)
            except DfsError as e:
                log.warning("the mounts of containers cannot be recorded: %s", e)

    def _survey(self) -> None:
        have_mounts = any(self._secrets.glob(f"*{DEVICE}"))
        if have_mounts or self._containers.has_record:
            self._containers.survey()

    async def canonical(self, target: str) -> str:
        """A target without symbolic links."""
        return str(await self._run(canonical, Path(target)))

    async def find(self, target: str) -> ProcessHandle | None:
        """The process of the mount at a target.

        Of several the newest: others were detached, and serve who uses them still.
        """

        return await self._run(_newest, target)

    async def start(self, target: str, mount: MountRequest, timeout: float) -> ProcessHandle:
        """Mount, and return when it serves; raises why not, and leaves nothing then."""

        def run() -> ProcessHandle:
            where = Path(target)
            self._clear(where)  # or it could not even be looked at
            where.mkdir(parents=True, exist_ok=True)
            check_mount_point(where)
            forget_dead(self._place)
            file, volume, arguments = self._call(target, mount)
            try:
                pid = start_mount(
                    file,
                    volume,
                    where,
                    arguments,
                    place=self._place,
                    timeout=timeout,
                    variables=self._key(target),
                )
            except BaseException:
                self._clear(where)
                raise
            self._show_containers(target)
            return MountProcess(pid)

        if not self._secret(target, KEY).exists():
            return await self._run(run)
        with trio.move_on_after(timeout) as waiting:
            await self._keyed.acquire()
        if waiting.cancelled_caught:
            raise DeadlineExceeded(
                f"{mount.volume} is waiting for {MAX_ENCRYPTED_STARTS} other encrypted volumes to"
                " be mounted: try again"
            )
        try:
            return await self._run(run)
        finally:
            self._keyed.release()

    def _show_containers(self, target: str) -> None:
        """Put a new mount where containers have those that were there before.

        Those that died, and the last one: who ended it may have been our own container's end.
        """
        new = mounts_at(target)[-1]
        before = {mount.device: mount for mount in self._dead.pop(target, [])}
        last = self._secret(target, DEVICE)
        with contextlib.suppress(FileNotFoundError):
            device = last.read_text()
            before.setdefault(device, MountedThere(device, target, KIND, new.source))
        self._containers.replace_dead(new, before.values())
        replace_file(last, new.device.encode(), secret=True)

    def _call(self, target: str, mount: MountRequest) -> tuple[Path, str, list[str]]:
        """(cluster file, volume, arguments) for the mount's program."""
        volume, _, folder = mount.volume.partition(":")
        arguments = program_arguments(["survive", *mount.all_options])
        arguments += [f"--folder={folder}"] if folder not in ("", "/") else []
        own = self._secret(target)
        return own if own.exists() else self.cluster_file(mount.cluster), volume, arguments

    def _key(self, target: str) -> dict[str, str]:
        """Where the mount's program finds the key of its volume, if it was given one."""
        from dfs.client import encryption  # most mounts need none of the client

        key = self._secret(target, KEY)
        return {encryption.FILE: str(key), encryption.COMMAND: ""} if key.exists() else {}

    def cluster_file(self, chosen: str | None) -> Path:
        """The one that a request has chosen, or the service's; raises `ConfigError`."""
        file = Path(chosen) if chosen else self._cluster
        if file is None:
            raise ConfigError(
                "no cluster is selected: name its file in the request, or start the mount service"
                " with --cluster"
            )
        return file

    def _clear(self, where: Path) -> None:
        """Take away mounts whose processes have ended; containers have them still."""
        while self._look(str(where)) == DEAD:
            self._containers.survey()  # while the dead mount still shows where its copies came from
            self._dead.setdefault(str(where), []).append(mounts_at(where)[-1])
            unmount(where, lazy=True)

    async def look(self, target: str) -> str:
        """What is wrong with a mount, "" if it answers."""
        return await self._run(self._look, target)

    def _look(self, target: str) -> str:
        mounted = mounts_at(target)
        if not mounted or mounted[-1].kind != KIND:
            return GONE
        visitor = self._visitors.pop(target, None) or subprocess.Popen(  # noqa: S603 - likewise
            ["stat", "--file-system", "--", target],  # noqa: S607 - the system's
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env={**os.environ, "LC_ALL": "C"},  # its words are looked at
        )
        try:
            _, answer = visitor.communicate(timeout=PROBE_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._visitors[target] = visitor
            return f"it does not answer; see its log, {self._place.log}"
        said = answer.decode(errors="replace").strip()
        return DEAD if any(text in said for text in _DEAD) else said

    async def end(self, target: str, *, lazy: bool = False) -> None:
        """Unmount, and return when all is in the cluster; raises `InUse` and what was lost.

        `lazy`: whoever uses it still keeps it until he ends.
        """

        def run() -> None:
            self._dead.pop(target, None)
            serves = _newest(target)
            if any(mount.kind == KIND for mount in mounts_at(target)[-1:]):
                unmount(Path(target), lazy=lazy or self._look(target) == DEAD)
            self._containers.forget(target)
            if serves is not None and not lazy:
                serves.end()
            forget_dead(self._place)

        await self._run(run)

    async def is_in_container(self, target: str) -> bool:
        """Whether another mount namespace has what is mounted there at another place.

        Containers have.  One that has it at the same place is a copy of ours, as systemd and
        unshare(1) make them, and uses nothing of it.
        """

        def run() -> bool:
            mounted = [mount for mount in mounts_at(target)[-1:] if mount.kind == KIND]
            found = [copy for mount in mounted for copy in copies(mount) if copy.pid is not None]
            return any(not copy.path.endswith(target) for copy in found)

        return await self._run(run)

    def keep_secret(self, target: str, mount: MountRequest) -> None:
        """Have a mount use its own credential and key, from now on, and when it is made again."""
        try:
            if mount.key is not None:
                replace_file(self._secret(target, KEY), mount.key, secret=True)
            if mount.credential is None:
                return
            cluster, pem = split_pem(mount.credential, "the mount's credential")
            text = cluster + b"\n" + pem
            if not cluster:  # it does not say where the cluster is
                text = with_cluster(pem, self.cluster_file(mount.cluster))
            replace_file(self._secret(target), text, secret=True)
        except OSError as e:
            raise ConfigError(f"the secrets of a mount cannot be saved: {e}") from e

    def forget_secret(self, target: str) -> None:
        """The mount is over."""
        for kind in (CREDENTIAL, KEY, DEVICE):
            self._secret(target, kind).unlink(missing_ok=True)

    def _secret(self, target: str, kind: str = CREDENTIAL) -> Path:
        return self._secrets / f"{hashlib.sha256(os.fsencode(target)).hexdigest()[:32]}{kind}"

    async def _run(self, function: Callable[..., T], *args: object) -> T:
        """In a thread: a service that ends does not wait for it, and the next one finds out."""
        try:
            return await trio.to_thread.run_sync(
                function, *args, abandon_on_cancel=True, limiter=self._limiter
            )
        except OSError as e:
            raise DfsError(f"{e.filename}: {e.strerror}" if e.filename else str(e)) from e
