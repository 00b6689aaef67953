"""A cluster directory on this machine, with the data directories and processes of its nodes.

    DIR/cluster.json              how clients find the cluster
    DIR/credential.pem            authenticates commands and mounts to other machines
    DIR/authority.pem             the CA, kept while nodes on other machines need credentials
    DIR/map                       the first cluster map
    DIR/dfs.toml                  optional settings
    DIR/NODE/map, metadata/, chunks/    the map and data of a node's two daemons
    DIR/run/NODE-PROGRAM.pid      one per process; mounts have mount*.pid and mount*.mountpoint
    DIR/log/NODE-PROGRAM.log      the output of the process

A process is signalled only after its command line has been checked, because the number in a pid
file may have been reused.

A process is *starved* while it waits for a CPU or a busy disk. A `SoftTimeout` does not count that
time (`dfs.system.progress`).
"""

import contextlib
import errno
import fcntl
import json
import logging
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dfs.admin.access.node_credentials import issue_all
from dfs.admin.storage.disk_paths import check_contents, check_distinct, link_disk
from dfs.auth.authority import FILE as AUTHORITY
from dfs.auth.credentials import FILE as CREDENTIAL
from dfs.cluster.address import is_local
from dfs.cluster.map import ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import (
    DIRECTORIES,
    MARKER,
    PROGRAMS,
    RECOVERED_MAP,
    DirectoryMarker,
    format_directory,
    read_map,
)
from dfs.daemon.links.new_addresses import NEW_ADDRESSES, read_changes
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError, DfsError
from dfs.mounts.upload_note import is_uploading
from dfs.system import inputs, linux
from dfs.system.command_line import command_line
from dfs.system.configfile import FILE as CONFIG
from dfs.system.configfile import VARIABLE
from dfs.system.durable import private_opener
from dfs.system.logs import LOG_VARIABLE
from dfs.system.progress import Pids, ProgressDeadline, SoftTimeout, lock_holders, with_descendants
from dfs.system.systemd import VARIABLES as NOT_PASSED  # they address our own supervisor
from dfs.system.usertext import split_pem
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import KIND, canonical, mounts

log = logging.getLogger(__name__)

INIT_TIMEOUT = SoftTimeout(10.0)  # seconds to wait for a concurrent `dfs cluster init`
STOP_TIMEOUT = SoftTimeout(10.0)  # seconds from SIGTERM to SIGKILL
_POLL = 0.02  # seconds
BULK = frozenset(("chunkserver", "fuse"))  # programs that move megabytes
LAUNCH = ("-m", "dfs.launch")  # what comes before `ManagedProcess.command`
# Names in a cluster directory that a node cannot have.
RESERVED = frozenset(
    (".", "..", "run", "log", "map", "mnt", "cluster.json", CREDENTIAL, AUTHORITY, CONFIG)
)
HUGE_PAGES = "glibc.malloc.hugetlb=1"  # of glibc 2.35 and newer; others do not know it


def check_name(name: str) -> str:
    """The name of a node, which is also that of its directory; raises `ConfigError`."""
    if "/" in name or name in RESERVED or not name.isprintable():
        raise ConfigError(
            f"{name!r} cannot be the name of a node: it must be a valid directory name"
        )
    return name


@dataclass(frozen=True, slots=True)
class ManagedProcess:
    """A daemon or mount process of a cluster directory, whether it is running or not."""

    name: str  # NODE-PROGRAM, or mount-...
    pid_file: Path
    command: tuple[str, ...]  # consecutive arguments that it has
    log: Path
    unique: bool = False  # no other process has these arguments: it is found without a pid file

    def pid(self) -> int | None:
        """The pid if the process runs, else None. An oversized file raises `ConfigError`."""
        try:
            pid = int(inputs.read_file(self.pid_file, inputs.PID_FILE))
        except OSError, ValueError:
            pid = 0
        if pid > 0 and self._is(pid):
            return pid
        if not self.unique:
            return None
        found = [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal()]
        return next((pid for pid in sorted(found) if self._is(pid)), None)

    def _is(self, pid: int) -> bool:
        """Whether this pid has our arguments, and is neither a zombie (Z) nor dead (X)."""
        try:
            arguments = command_line(pid)
            state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        except OSError, IndexError:
            return False
        wanted = [os.fsencode(part) for part in self.command]
        return state not in "ZX" and any(
            arguments[i : i + len(wanted)] == wanted
            for i in range(len(arguments) - len(wanted) + 1)
        )

    def log_size(self) -> int:
        """The bytes in the log, or 0 if there is none."""
        try:
            return self.log.stat().st_size
        except OSError:
            return 0

    def log_tail(self, lines: int = 8, *, since: int = 0) -> str:
        """The end of the log, without what it held when its `log_size` was `since`."""
        try:
            data = self.log.read_bytes()
        except OSError:
            return f"(no log {self.log})"
        rotated = len(data) < since
        text = data[0 if rotated else since :].decode(errors="replace")
        return "\n".join(f"  {line}" for line in text.splitlines()[-lines:])


class ClusterDir:
    """A cluster directory, and the nodes and mounts that run from it."""

    def __init__(self, path: Path) -> None:
        """Use a directory that may not exist yet."""
        self.path = path.absolute()
        self.file = self.path / "cluster.json"
        self.run = self.path / "run"
        self.log = self.path / "log"

    @classmethod
    def of_file(cls, file: Path) -> ClusterDir:
        """The directory that a cluster file lies in."""
        return cls(file.parent)

    def create(
        self,
        cluster: ClusterMap,
        local: Iterable[ClusterNode],
        *,
        secure: bool = False,
        disks: Mapping[str, Path] | None = None,
    ) -> None:
        """Write the cluster file, the map and the directories of the `local` nodes.

        `disks` has the chunk directories of local members that keep them elsewhere.
        Unless it is `secure`, only a cluster whose nodes are all here has credentials.
        Raises `ConfigError` if there is a cluster already.
        """
        names = [check_name(node.name) for node in cluster.nodes]
        try:
            self.path.mkdir(parents=True, exist_ok=True)
        except OSError as e:
            raise ConfigError(f"cannot make {self.path}: {e.strerror}") from e
        with locked(self.path, INIT_TIMEOUT, "`dfs cluster init`"):  # against a concurrent init
            self._create(cluster, local, names, disks or {}, secure=secure)

    def _create(
        self,
        cluster: ClusterMap,
        local: Iterable[ClusterNode],
        names: list[str],
        disks: Mapping[str, Path],
        *,
        secure: bool,
    ) -> None:
        if pathcheck.exists(self.file) or pathcheck.exists(self.path / "map"):
            raise ConfigError(
                f"there is a cluster in {self.path} already: choose another --dir, "
                "or remove it when its data is not needed any more"
            )
        taken = sorted(name for name in names if pathcheck.exists(self.path / name))
        if taken:
            raise ConfigError(f"{self.path / taken[0]} exists already: refusing to use it")
        check_distinct([canonical(self.run), *map(canonical, disks.values())])
        for path in disks.values():
            check_contents(path)
        for name, path in disks.items():
            link_disk(self.path / name, canonical(path))
        for directory in (self.run, self.log):
            directory.mkdir(exist_ok=True)
        for node in local:
            format_node(self.path / node.name, cluster, node)
        if secure or all(self.roles(node) for node in cluster.nodes):
            issue_all(self.path, cluster)
        replace_file(self.path / "map", cluster.encode())
        self._write_file(cluster)  # last: the cluster exists once this file does

    def has_map(self) -> bool:
        """Whether the cluster's map is here."""
        return pathcheck.exists(self.path / "map")

    def has_any_map(self) -> bool:
        """Whether the cluster's map is here, or in the directory of a node."""
        return any(map(os.path.exists, self._maps()))

    def load_map(self) -> ClusterMap:
        """Return the newest map in the directory or in a node's. Raises `ConfigError`.

        An unreadable map is logged and skipped. A daemon that needs it refuses to start.
        """
        maps: list[ClusterMap] = []
        damage: list[str] = []
        for path in self._maps():
            try:
                maps.append(read_map(path))
            except FileNotFoundError:
                continue
            except ConfigError as e:
                damage.append(str(e))
        if not maps:
            if damage:
                raise ConfigError("; ".join(damage))
            how = f"create one with `dfs cluster init --dir {self.path}`"
            raise ConfigError(f"there is no cluster in {self.path}: {how}")
        for text in damage:
            log.warning(f"{text}")
        return max(maps, key=lambda m: m.epoch)

    def _maps(self) -> list[Path]:
        """Return the possible map files: here, in node directories and in data directories.

        A dfs mount is never searched, because it may be waiting for the nodes that are to start.
        """
        ours = {mount.point for mount in mounts() if mount.kind == KIND}
        level = [canonical(self.path)]
        found = [self.path / "map"]
        for _ in range(2):
            level = [path for place in level for path in _directories(place, ours)]
            found += [path / name for path in level for name in ("map", RECOVERED_MAP)]
        return found

    def adopt(self, cluster: ClusterMap) -> None:
        """Save a newer map, and its members as the seed addresses. Raises `ConfigError`."""
        with contextlib.suppress(ConfigError):  # a missing or damaged map is replaced
            if self.load_map().epoch > cluster.epoch:
                return
        try:
            credential = self.embedded_credential(cluster)
            replace_file(self.path / "map", cluster.encode())
            self._write_file(cluster, credential)
        except OSError as e:
            raise ConfigError(f"cannot write {e.filename}: {e.strerror}") from e

    def write_seeds(self, cluster: ClusterMap) -> None:
        """Save only the seed addresses of a map. Raises `ConfigError`."""
        try:
            self._write_file(cluster, self.embedded_credential(cluster))
        except OSError as e:
            raise ConfigError(f"cannot write {e.filename}: {e.strerror}") from e

    def data_directories(self, cluster: ClusterMap) -> list[Path]:
        """The directories of the local daemons."""
        daemons = ((node, role) for node in cluster.nodes for role in self.roles(node))
        return [self.path / node.name / DIRECTORIES[role] for node, role in daemons]

    def address_changes(self, cluster: ClusterMap) -> dict[str, str]:
        """The new addresses that local daemons have and the map lacks. Raises `ConfigError`."""
        changes: dict[str, str] = {}
        for data in self.data_directories(cluster):
            if os.path.exists(data / NEW_ADDRESSES):  # noqa: PTH110 - A failed disk must not raise.
                changes |= read_changes(data, cluster)
        return changes

    def embedded_credential(self, cluster: ClusterMap) -> bytes:
        """Return the credential in the cluster file, or b"" unless that is a credential file.

        Raises `OSError`, or `ConfigError` if the credential file is damaged or another cluster's.
        """
        content = (
            inputs.read_file(self.file, inputs.CLUSTER_FILE) if pathcheck.exists(self.file) else b""
        )
        # Other files are not decoded, so that a damaged one can be replaced. UTF-16 has zero bytes.
        if b"-----BEGIN" not in content.replace(b"\0", b""):
            return b""
        header, credential = split_pem(content, self.file)
        cluster_id = cluster.cluster_id.hex()
        if header and cluster_id.encode() not in header.lower():
            raise ConfigError(
                f"{self.file} is a credential file, but not for cluster {cluster_id[:8]}: move it "
                "to another directory"
            )
        return credential

    def _write_file(self, cluster: ClusterMap, credential: bytes = b"") -> None:
        seeds = [node.metadata_addr for node in cluster.nodes if node.metadata_addr]
        if credential:  # the file may be used on any machine
            seeds = [seed for seed in seeds if not is_local(seed)] or seeds
        value = {"format": 1, "cluster_id": cluster.cluster_id.hex(), "seeds": seeds}
        header = json.dumps(value, indent=None if credential else 1).encode()
        replace_file(self.file, header + b"\n" + credential, secret=bool(credential))

    @contextlib.contextmanager
    def locked(self, timeout: float) -> Iterator[None]:
        """Only one command at a time starts or stops processes; raises `ConfigError`."""
        with locked(self.path, timeout, "`dfs cluster up` or `down`", self.pids):
            yield

    def pids(self) -> list[int]:
        """The running daemons and mount processes that have a pid file here."""
        processes = [*self.recorded_daemons(), *(process for process, _ in self.mounts())]
        return [pid for process in processes if (pid := process.pid()) is not None]

    def missing(self, node: ClusterNode) -> list[Path]:
        """Return the data directories that a local node should have but lacks."""
        if not is_local(node.metadata_addr or node.chunk_addr):
            return []
        wanted = [role for role in ROLES if node.address(role)]
        present = self.roles(node)
        return [self.path / node.name / DIRECTORIES[role] for role in wanted if role not in present]

    def local_nodes(self, cluster: ClusterMap) -> list[ClusterNode]:
        """The nodes whose data directories are here."""
        return [node for node in cluster.nodes if self.roles(node)]

    def processes(self, node: ClusterNode) -> list[ManagedProcess]:
        """The daemons of a local node."""
        return [self.process(node, role) for role in self.roles(node)]

    def process(self, node: ClusterNode, role: str) -> ManagedProcess:
        """The daemon of a node's role."""
        return self.process_named(node.name, role)

    def process_named(self, node: str, role: str) -> ManagedProcess:
        """The same for a node that may no longer be a member."""
        name = f"{node}-{PROGRAMS[role]}"
        data = str(self.path / node / DIRECTORIES[role])
        return ManagedProcess(
            name,
            self.run / f"{name}.pid",
            ("-m", PROGRAMS[role], "--data", data),
            self.log / f"{name}.log",
            unique=True,
        )

    def recorded_daemons(self) -> list[ManagedProcess]:
        """The daemons that have a pid file, including those of removed members."""
        return [
            self.process_named(file.stem.removesuffix(f"-{program}"), role)
            for role, program in PROGRAMS.items()
            for file in sorted(self.run.glob(f"*-{program}.pid"))
        ]

    def mounts(self) -> list[tuple[ManagedProcess, str]]:
        """Mounts started from this directory, with their mount points."""
        found = []
        for file in sorted(self.run.glob("mount*.pid")):
            with contextlib.suppress(OSError):
                recorded = file.with_suffix(".mountpoint").read_bytes()
                where = os.fsdecode(recorded.removesuffix(b"\n"))
                process = ManagedProcess(
                    file.stem, file, ("-m", "fuse"), self.log / f"{file.stem}.log"
                )
                found.append((process, where))
        return found

    def become_owner(self, cluster: ClusterMap) -> None:
        """If running as root, switch to the user who has run the daemons here.

        Otherwise that user could not access the new data, logs and processes.
        """
        places = [self.path / n.name / DIRECTORIES[r] for n in cluster.nodes for r in self.roles(n)]
        locks = [lock.stat() for place in places if pathcheck.exists(lock := place / "LOCK")]
        owners = {(lock.st_uid, lock.st_gid) for lock in locks}
        if os.geteuid() != 0 or len(owners) != 1 or (0, 0) in owners:
            return
        ((uid, gid),) = owners
        os.setgroups([gid])
        os.setgid(gid)
        os.setuid(uid)
        if not os.access(sys.executable, os.X_OK):
            raise ConfigError(
                f"the daemons in {self.path} run as user {uid}, which cannot execute "
                f"{sys.executable}: install dfs in a location that this user can access"
            )

    def start(self, node: ClusterNode, role: str) -> subprocess.Popen[bytes] | None:
        """Start one daemon in a session of its own; None if it runs already."""
        process = self.process(node, role)
        if process.pid() is not None:
            return None
        options = ["--map", str(self.path / node.name / "map"), "--metrics", "0"]
        config = self.path / CONFIG
        if pathcheck.exists(config) and VARIABLE not in os.environ:
            options += ["--config", str(config)]
        return spawn(process, options)

    def roles(self, node: ClusterNode) -> list[str]:
        """Roles of a node whose data directories are here."""
        data = self.path / node.name  # `pathcheck.exists` would raise for a disk that has failed
        return [role for role in ROLES if os.path.lexists(data / DIRECTORIES[role] / MARKER)]


def _directories(place: Path, without: Container[str]) -> list[Path]:
    """Return the subdirectories, following links, without accessing the mounts in `without`."""
    found = []
    with contextlib.suppress(OSError), os.scandir(place) as entries:  # then nothing of it is ours
        for entry in entries:
            path = canonical(Path(entry)) if entry.is_symlink() else Path(entry)
            if str(path) not in without and (
                entry.is_dir(follow_symlinks=False) or pathcheck.is_dir(path)
            ):
                found.append(path)
    return sorted(found)


@contextlib.contextmanager
def locked(directory: Path, timeout: float, what: str, awaited: Pids = tuple) -> Iterator[None]:
    """Hold the lock of a directory, which ends with the process; raises `ConfigError`.

    A `SoftTimeout` pauses while the holder is starved, or a process that it may be waiting for.
    """
    lock = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    try:
        deadline = ProgressDeadline(
            timeout, lambda: with_descendants([*lock_holders(lock), *awaited()])
        )
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if deadline.expired():
                    raise ConfigError(
                        f"another {what} is running in {directory}: wait for it, or stop it"
                        f"{deadline.cause()}"
                    ) from None
                time.sleep(_POLL)
        yield
    finally:
        os.close(lock)


def environment(program: str) -> dict[str, str]:
    """Return the environment for a dfs program. The user's own variables take precedence.

    Per-thread malloc arenas only waste memory in a program with one busy thread. Programs that move
    bulk data use huge pages, so that the kernel looks up one page per 2 MiB of I/O instead of 512.
    """
    tuned = {"MALLOC_ARENA_MAX": "2"}
    if program in BULK:
        tuned["GLIBC_TUNABLES"] = HUGE_PAGES
    return {**tuned, **os.environ}


def spawn(
    process: ManagedProcess,
    arguments: list[str],
    pass_fds: tuple[int, ...] = (),
    variables: Mapping[str, str] | None = None,
) -> subprocess.Popen[bytes]:
    """Start a detached program with its log and pid file. `variables` override the environment."""
    ours = environment(process.command[1]) | {LOG_VARIABLE: str(process.log.absolute())}
    process.pid_file.parent.mkdir(parents=True, exist_ok=True)
    process.log.parent.mkdir(parents=True, exist_ok=True)
    with open(process.log, "ab", opener=private_opener) as log:
        child = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [sys.executable, "-P", *LAUNCH, *process.command, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            env={k: v for k, v in ours.items() if k not in NOT_PASSED} | dict(variables or {}),
            pass_fds=pass_fds,
        )
    try:
        process.pid_file.write_text(f"{child.pid}\n")
    except OSError as e:  # A daemon must start on a full disk, and is found by its arguments.
        if e.errno != errno.ENOSPC or not process.unique:
            child.terminate()  # It must not come up after the command has failed.
            raise OSError(e.errno, e.strerror, str(process.pid_file)) from e
    # The kernel shows the command line shortly after exec. Until then `pid` finds nothing.
    while process.pid() is None and child.poll() is None:
        time.sleep(0.001)
    return child


def stop(
    processes: Iterable[ManagedProcess], *, timeout: float = STOP_TIMEOUT, awaited: Pids = tuple
) -> list[str]:
    """Stop processes with SIGTERM, then SIGKILL. Return the names of those that were killed.

    The wait lasts until the last thread has exited. Until then a process keeps its port and its
    directory, even if `ps` shows a zombie. A `SoftTimeout` pauses while a process is starved,
    or one of the `awaited` processes that it needs in order to stop.
    """
    killed = []
    with contextlib.ExitStack() as stack:
        running = [(process, fd) for process in processes if (fd := _open(process, stack)) >= 0]
        pid_of = {process: process.pid() for process, _ in running}
        pids = [pid for pid in pid_of.values() if pid is not None]
        for process, fd in running:
            try:
                _send(fd, signal.SIGTERM)
            except PermissionError:
                raise ConfigError(
                    f"{process.name} (pid {process.pid()}) belongs to another user: stop it as "
                    "that user or as root"
                ) from None
            _send(fd, signal.SIGCONT)  # a stopped process cannot handle SIGTERM
        deadline = ProgressDeadline(
            timeout,
            lambda: [*with_descendants(pids), *awaited()],
            transfers=lambda: is_uploading(with_descendants(pids)),
        )
        for process, fd in running:
            if not deadline.wait(partial(_wait_ended, fd)):
                killed.append(process.name)
                _send(fd, signal.SIGKILL)
                if not ProgressDeadline(STOP_TIMEOUT, lambda: pids).wait(partial(_wait_ended, fd)):
                    raise DfsError(
                        f"{process.name} (pid {pid_of[process]}) cannot be "
                        "killed because it is blocked in the kernel: check its disk or mount"
                    )
            process.pid_file.unlink(missing_ok=True)
    return killed


def _open(process: ManagedProcess, stack: contextlib.ExitStack) -> int:
    """Open a pidfd that `stack` closes. Return -1 if the process is not running."""
    pid = process.pid()
    if pid is None:
        return -1
    try:
        fd = linux.pidfd_open(pid)
    except ProcessLookupError:
        return -1
    stack.callback(os.close, fd)
    return fd if process.pid() == pid else -1  # the pid may have been reused


def _send(process: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        linux.pidfd_send_signal(process, number)


def _wait_ended(process: int, seconds: float) -> bool:
    poll = select.poll()
    poll.register(process, select.POLLIN)
    return bool(poll.poll(max(0.0, seconds) * 1000))


def format_node(directory: Path, cluster: ClusterMap, node: ClusterNode) -> list[Path]:
    """Make a node's data directories for the roles it has; returns those that are new."""
    made: list[Path] = []
    for role in ROLES:
        if node.address(role):
            made += format_data(directory / DIRECTORIES[role], cluster, node, role, own_map=False)
    if not pathcheck.exists(directory / "map"):
        replace_file(directory / "map", cluster.encode())
    return made


def format_data(
    path: Path, cluster: ClusterMap, node: ClusterNode, role: str, *, own_map: bool = True
) -> list[Path]:
    """Make one data directory of a node, with a map in it if asked; [path] if it is new."""
    if not node.address(role):
        raise ConfigError(f"node {node.name} has no {role} role in the map")
    first_map = cluster.encode() if own_map else b""
    made = format_directory(path, DirectoryMarker.of(cluster.cluster_id, node, role), first_map)
    return [path] if made else []
