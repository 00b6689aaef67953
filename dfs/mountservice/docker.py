"""The Docker volume plugin, which implements the VolumeDriver protocol on a `MountManager`.

The engine mounts a volume for each container, with an ID of that container.  `docker cp` mounts and
unmounts it again with the same ID.  The plugin stores the ID of every call on disk, so it unmounts
a volume after the last one and never earlier, even if a process is killed.

The count can still be wrong, because an engine also unmounts after a failed call, and forgets or
repeats calls when either side dies.  The mount namespaces of the containers then decide.  A mount
that a container has is never ended, and the IDs of a killed engine are dropped if no container has
their mount.

Get, List and Path are answered from memory, without touching a mount or the cluster, because a
starting engine blocks on them.

Protocol: https://docs.docker.com/engine/extend/plugins_volume/
"""

import contextlib
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeGuard
from weakref import WeakValueDictionary

import trio

from dfs.base.clock import Clock
from dfs.errors import (
    AlreadyExists,
    ConfigError,
    DeadlineExceeded,
    DfsError,
    InUse,
    InvalidArgument,
    NoQuorum,
    Unreachable,
)
from dfs.errors import NotFound as NoSuchVolume
from dfs.mountservice.dockervolume import DockerVolumeSpec, parse
from dfs.mountservice.manager import MountManager
from dfs.mountservice.messages import (
    DockerReply,
    DockerRequest,
    DockerVolumeDescription,
    DockerVolumeStatus,
)
from dfs.mountservice.mount import MountRequest, describe_fence
from dfs.mountservice.mount_list import BOOT_ID, write_json
from dfs.mountservice.server import JsonHandler, Routes

log = logging.getLogger(__name__)

FORMAT = 1
WAIT = 50.0  # seconds; the engine waits for 60
OVERTIME = 8.0  # seconds after `WAIT` in which an answer still reaches the engine
RETRY_DELAY = 2.0  # seconds between attempts to mount while the cluster is unavailable
ENGINE_START_DELAY = 15.0  # seconds for a starting engine to restore its containers
RELEASE_POLL = 5.0  # seconds between the checks whether a container still has a released mount


@dataclass(slots=True)
class DockerVolumeRecord:
    """A volume in `docker volume ls`, with its options and its active mount IDs."""

    options: dict[str, str]
    created: str  # RFC 3339
    ids: list[str] = field(default_factory=list)  # one for each Mount without an Unmount


class DockerVolumeList(dict[str, DockerVolumeRecord]):
    """Docker's volumes by name, stored in a file.

    `earlier` has each volume's IDs from before the engine's start, for which no Unmount may come.
    The file stores them apart from the volumes, because 0.2 refuses unknown fields in a volume.
    """

    def __init__(self, path: Path, boot: str | None = None) -> None:
        """Read the file, and drop the mount IDs of an earlier boot.  Raises `ConfigError`."""
        super().__init__()
        self.earlier: dict[str, set[str]] = {}
        self._path = path
        self._boot = BOOT_ID.read_text().strip() if boot is None else boot
        try:
            value = json.loads(path.read_bytes())
            written = value["format"], value["boot"]
            if written[0] == FORMAT:
                self.update(
                    {name: DockerVolumeRecord(**known) for name, known in value["volumes"].items()}
                )
                self.earlier = {name: set(ids) for name, ids in value.get("earlier", {}).items()}
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as e:
            raise ConfigError(
                f"the list of Docker's volumes {path} is unreadable ({e}); their data is in the"
                " cluster: move the file away, and create them again by the same names"
            ) from e
        if written[0] != FORMAT:
            raise ConfigError(f"{path} has format {written[0]!r}: upgrade dfs")
        if written[1] != self._boot:
            for known in self.values():
                known.ids.clear()

    def write(self) -> None:
        """Save the list; raises `DiskFull` or `DfsError`."""
        volumes = {name: asdict(known) for name, known in self.items()}
        value = {"format": FORMAT, "boot": self._boot, "volumes": volumes}
        if earlier := {name: sorted(ids) for name, ids in self.earlier.items() if ids}:
            value["earlier"] = earlier
        write_json(self._path, value, "the list of Docker's volumes")


@dataclass(frozen=True, slots=True)
class DockerBackend:
    """The plugin's access to the cluster and to containers, which tests replace."""

    create: Callable[[DockerVolumeSpec], Awaitable[None]]  # see `dfs.mountservice.dockervolume`
    seen: Callable[[str], Awaitable[bool]]  # whether a container uses the mount at a target


class DockerPlugin:
    """The handlers of the protocol.  Calls that change a volume hold that volume's lock."""

    def __init__(
        self,
        manager: MountManager,
        volumes: DockerVolumeList,
        root: Path,
        backend: DockerBackend,
        clock: Clock,
    ) -> None:
        """Volumes are mounted in subdirectories of `root`."""
        self._manager = manager
        self._volumes = volumes
        self._root = root
        self._backend = backend
        self._clock = clock
        self._locks = WeakValueDictionary[str, trio.Lock]()  # only those that calls hold or await
        self._started = trio.Event()  # set when `earlier` gets new IDs
        # The volumes that are still mounted, although they have no ID left, or only IDs from before
        # the engine's start. `run` unmounts each as soon as no container has it.
        self._released: set[str] = set()
        there = {mounted.target for mounted in manager.mounts()}
        for name, known in volumes.items():
            if self._target(name) not in there:  # the service died during a mount or unmount
                known.ids.clear()
            elif not known.ids:
                self._released.add(name)

    def routes(self) -> Routes:
        """Return the handler of each request."""
        calls: dict[str, Callable[[object], Awaitable[DockerReply]]] = {
            "Create": self.create,
            "Remove": self.remove,
            "Mount": self.mount,
            "Unmount": self.unmount,
            "Path": self.path,
            "Get": self.get,
            "List": self.list,
            "Capabilities": self.capabilities,
        }
        routes = {
            ("POST", f"/VolumeDriver.{name}"): _with_error_field(call)
            for name, call in calls.items()
        }
        return {("POST", "/Plugin.Activate"): self.activate, **routes}

    # ------------------------------------------------------------------------------ engines

    async def activate(self, _: object) -> DockerReply:
        """Called when an engine starts, or first uses the plugin."""
        self._volumes.earlier = {name: set(known.ids) for name, known in self._volumes.items()}
        self._started.set()
        try:
            self._volumes.write()
        except DfsError as e:
            log.warning("after a restart of the plugin, unused volumes may stay mounted: %s", e)
        return {"Implements": ["VolumeDriver"]}

    async def run(self) -> None:
        """Unmount the volumes for which no engine will call, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_engines, nursery)
            while True:
                await trio.sleep(RELEASE_POLL)
                for name in sorted(self._released):
                    # The unmount of a block volume can keep its lock for a whole outage.
                    if not (lock := self._locks.get(name)) or not lock.locked():
                        nursery.start_soon(self._clean_up, name)

    async def _follow_engines(self, nursery: trio.Nursery) -> None:
        """After each start of an engine, clean up the volumes that have IDs from before it."""
        while True:
            await self._started.wait()
            self._started = trio.Event()
            await trio.sleep(ENGINE_START_DELAY)
            for name, ids in [*self._volumes.earlier.items()]:
                # If the engine has started again meanwhile, it first gets the full delay again.
                if ids and not self._started.is_set():
                    nursery.start_soon(self._clean_up, name)

    async def _clean_up(self, name: str) -> None:
        """Unless a container has the volume, drop the earlier IDs, and unmount after the last."""
        async with self._locked(name):
            record = self._volumes.get(name)
            try:
                if record is None or await self._backend.seen(self._target(name)):
                    return
                stale = self._volumes.earlier.pop(name, ())
                record.ids = [mount_id for mount_id in record.ids if mount_id not in stale]
                self._volumes.write()
                if not record.ids:
                    await self._release(name)
            except DfsError as e:
                log.warning("volume %s, which no container uses, is not unmounted: %s", name, e)

    async def capabilities(self, _: object) -> DockerReply:
        """Names and options are local: each machine needs its own `docker volume create`."""
        return {"Capabilities": {"Scope": "local"}}

    # ------------------------------------------------------------------------------ volumes

    async def create(self, value: object) -> DockerReply:
        """Create the volume in the cluster if necessary, and store its options."""
        request = _checked(value)
        name = request["Name"]
        options = request.get("Opts") or {}
        spec = parse(name, options)
        async with self._locked(name):
            record = self._volumes.get(name)
            if record is not None:
                if record.options != options:
                    raise AlreadyExists(
                        f"volume {name} was created with {_format_options(record.options)}"
                    )
                return {}
            spec.check()
            await self._backend.create(spec)
            created = datetime.fromtimestamp(self._clock.time_ns() // 10**9, UTC).isoformat()
            self._volumes[name] = DockerVolumeRecord(options, created)
            self._volumes.write()
            return {}

    async def remove(self, value: object) -> DockerReply:
        """Forget a name, and leave its volume in the cluster.

        No machine can tell whether another one has a name for the volume, or will create one.
        """
        name = _checked(value)["Name"]
        async with self._locked(name):
            record = self._record(name)
            if self._is_mounted(name):
                if await self._backend.seen(self._target(name)):
                    raise InUse(f"volume {name} is in use by a container here")
                # Containers ended while this service was down for longer than the engine waits.
                await self._manager.detach(self._target(name), WAIT)
                record.ids.clear()
                self._released.discard(name)
            del self._volumes[name]
            self._volumes.write()
            _remove_mount_point(self._target(name))
            log.info(
                "removed the Docker volume %s; its data stays until `dfs volume delete %s`",
                name,
                parse(name, record.options).name,
            )
            return {}

    async def path(self, value: object) -> DockerReply:
        """Return the mount point of a volume, or "" if it is not mounted."""
        return {"Mountpoint": self._mountpoint(_checked(value)["Name"])}

    async def get(self, value: object) -> DockerReply:
        """Describe one volume."""
        return {"Volume": self._describe(_checked(value)["Name"])}

    async def list(self, _: object) -> DockerReply:
        """Describe all volumes."""
        return {"Volumes": [self._describe(name) for name in sorted(self._volumes)]}

    def _describe(self, name: str) -> DockerVolumeDescription:
        record = self._record(name)
        spec = parse(name, record.options)
        status: DockerVolumeStatus = {
            "volume": spec.volume,
            "mode": spec.mode,
            "containers": len(set(record.ids)),
        }
        for mounted in self._manager.mounts() if self._is_mounted(name) else ():
            problems = [mounted.problem, *map(describe_fence, mounted.fences.values())]
            if mounted.target == self._target(name) and any(problems):
                status["problem"] = next(filter(None, problems))
        mountpoint = self._mountpoint(name)
        return {
            "Name": name, "Mountpoint": mountpoint, "CreatedAt": record.created, "Status": status
        }  # fmt: skip

    # ------------------------------------------------------------------------------ mounts

    async def mount(self, value: object) -> DockerReply:
        """Mount a volume for a container that is about to start."""
        request = _checked(value)
        name = request["Name"]
        mount_id = str(request.get("ID", ""))
        deadline = trio.current_time() + WAIT  # containers that queue for the lock wait together
        async with self._locked(name):
            record = self._record(name)
            target = self._target(name)
            await self._attach(parse(name, record.options).mount(target), deadline)
            if trio.current_time() > deadline + OVERTIME:
                # An engine that has given up sends no Unmount. One that has not must not start
                # the container either, because the plugin cannot tell the two apart.
                if not record.ids:
                    self._released.add(name)
                raise DeadlineExceeded(f"mounting {name} took too long: start the container again")
            previous_ids = record.ids
            if mount_id in self._volumes.earlier.get(
                name, ()
            ):  # A killed engine has sent no Unmount.
                self._volumes.earlier[name].remove(mount_id)
                record.ids = [other for other in previous_ids if other != mount_id]
            # The ID is stored last, so that a call which the engine repeats is counted once.
            record.ids = [*record.ids, mount_id]
            self._released.discard(name)
            try:
                self._volumes.write()
            except DfsError:
                record.ids = previous_ids
                if not previous_ids:
                    self._released.add(name)
                raise
            return {"Mountpoint": target}

    async def _attach(self, mount: MountRequest, end: float) -> None:
        """Mount, and retry until `end` while the cluster is unavailable.

        The engine asks only once, and may be starting the cluster's own containers at that moment.
        """
        wait = WAIT
        cause: DfsError | None = None  # the last failure, which says more than a timeout
        while True:
            try:
                return await self._manager.attach(mount, wait)
            except DeadlineExceeded as e:
                if cause is None:
                    raise
                raise cause from e
            except (Unreachable, NoQuorum) as e:
                cause, wait = e, end - trio.current_time() - RETRY_DELAY
                if wait <= 0:
                    raise
            await trio.sleep(RETRY_DELAY)

    async def unmount(self, value: object) -> DockerReply:
        """Release a container's mount.  The engine does not retry, even after an error."""
        request = _checked(value)
        name = request["Name"]
        mount_id = str(request.get("ID", ""))
        async with self._locked(name):
            record = self._record(name)
            try:
                if mount_id in record.ids:
                    record.ids.remove(mount_id)
                    if self._volumes.earlier.get(name, set()).issuperset(record.ids):
                        self._released.add(name)
                    self._volumes.write()
            finally:
                if name in self._released and not await self._backend.seen(self._target(name)):
                    record.ids.clear()
                    await self._release(name)
            return {}

    async def _release(self, name: str) -> None:
        """Unmount a volume, now or as soon as possible.  The caller holds its lock."""
        self._released.discard(name)
        try:
            await self._manager.detach(self._target(name), WAIT)
        except InUse as e:
            log.warning("%s; it will be unmounted when it is no longer in use", e)
            await self._manager.detach_when_possible(self._target(name))
        except DfsError:
            await self._manager.detach_when_possible(self._target(name))
            raise

    # ------------------------------------------------------------------------------

    def _target(self, name: str) -> str:
        return str(self._root / name)

    def _mountpoint(self, name: str) -> str:
        return self._target(name) if self._is_mounted(name) else ""

    def _is_mounted(self, name: str) -> bool:
        return bool(self._record(name).ids) or name in self._released

    def _record(self, name: str) -> DockerVolumeRecord:
        record = self._volumes.get(name)
        if record is None:
            raise NoSuchVolume(f"there is no volume {name}: `docker volume create -d dfs {name}`")
        return record

    @asynccontextmanager
    async def _locked(self, name: str) -> AsyncIterator[None]:
        async with self._locks.setdefault(name, trio.Lock()):
            yield


def _remove_mount_point(target: str) -> None:
    with contextlib.suppress(OSError):  # it was never created, or it contains files
        Path(target).rmdir()


def _names_volume(value: object) -> TypeGuard[DockerRequest]:
    name = value.get("Name") if isinstance(value, dict) else None
    return isinstance(name, str) and bool(name)


def _checked(value: object) -> DockerRequest:
    if not _names_volume(value):
        raise InvalidArgument("the request names no volume")
    return value


def _format_options(options: dict[str, str]) -> str:
    return " ".join(f"-o {key}={value}" for key, value in options.items()) or "no options"


def _with_error_field(call: Callable[[object], Awaitable[DockerReply]]) -> JsonHandler:
    """Wrap a handler so that it returns errors in the field `Err`, as the engine expects."""

    async def answer(value: object) -> DockerReply:
        try:
            return {"Err": "", **await call(value)}
        except DfsError as e:
            log.info("%s: %s", call.__name__, e)
            return {"Err": str(e)}

    return answer
