"""The CSI node service, which stages and publishes volumes on one machine.

Staging asks the machine's mount service for a mount.  Publishing bind-mounts that mount.  The
driver serves no mounts itself, so it can restart without affecting pods.

A *fenced* mount has been cut off from its volume, for example by an eviction.  Containers that have
it must restart (../mountservice/README.md).  A *group mount* is a further mount for the pods with
another `fsGroup` (`group_mounts.py`).
"""

import errno
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import trio

from dfs.admin.status import ask_daemons
from dfs.block.stack import stack_at
from dfs.client.opening import find_volume
from dfs.client.volumes.links import check_mode
from dfs.csi import binds, group_mounts, messages, sub_paths
from dfs.csi.block import fs_group
from dfs.csi.block.expansion import expand
from dfs.csi.block.rules import check_access
from dfs.csi.connection import CREDENTIAL, KEY, connect_as_caller
from dfs.csi.identity import NAME
from dfs.csi.named_locks import NamedLocks
from dfs.csi.names import VolumeId
from dfs.csi.refusal import Refused
from dfs.csi.requests import VolumeAccess, check_site_access, require_fields
from dfs.csi.specs import SHARED
from dfs.csi.volumes import is_shared, is_site
from dfs.disk.sharedfile import replace_file
from dfs.errors import (
    ConfigError,
    DeadlineExceeded,
    Forbidden,
    InUse,
    UnknownMethod,
    Unreachable,
    VolumeNotFound,
)
from dfs.mountservice.client import MountRequest, MountService, MountStatus
from dfs.mountservice.mount import describe_fence
from dfs.system import inputs
from dfs.system.usertext import read_text
from dfs.system.vfs import pathcheck
from dfs.volume.block import fs_type_of

log = logging.getLogger(__name__)

ZONE = f"topology.{NAME}/zone"  # the key of a node's zone
MOUNT_TIMEOUT = 30.0  # seconds; the session of a partitioned node blocks others for 15
STATFS_TIMEOUT = 5.0  # seconds
POLL = 0.2  # seconds between checks of a mount
SERVICE_START_TIMEOUT = 30.0  # seconds for a mount service that is also starting
CLUSTER_START_TIMEOUT = 60.0  # seconds for a cluster that is also starting; kubelet waits for 120
# Each volume of the node can keep a few threads for a whole outage. Trio's own pool has only 40.
_threads = trio.CapacityLimiter(1024)
_RESTAGE = (
    "if the Secret of the class has changed, stop all pods of the claim on this node once, so"
    " that kubelet delivers it"
)
_ONE_NODE = (
    "only one node can use a ReadWriteOnce claim, so stop its pod on the other node; a Deployment"
    " needs `strategy: {type: Recreate}` for that"
)


@dataclass(frozen=True, slots=True)
class NodeLocation:
    """The node on which the driver runs.

    Without a `zone`, the driver asks the cluster once and saves the answer in `zone_file`.
    """

    node: str
    zone: str = ""
    zone_file: Path | None = None
    max_volumes: int | None = None  # 0 means no limit, and None asks the mount service


class NodeService:
    """The handlers of the node service; see `dfs.csi.server.find_handlers`."""

    def __init__(
        self, file: Path, mounts: MountService, locks: NamedLocks, location: NodeLocation
    ) -> None:
        """`file` is the cluster file, and `mounts` is this machine's mount service."""
        self._file = file
        self._mounts = mounts
        self._locks = locks
        self._location = location
        # By target path: the devices of its replaced fenced mounts, which containers may have.
        self._replaced: dict[str, set[str]] = {}

    async def node_get_info(
        self, _request: messages.NodeGetInfoRequest
    ) -> messages.NodeGetInfoResponse:
        """Report the node's name, zone and volume limit."""
        zone = self._location.zone or await self._first_zone()
        return {
            "node_id": self._location.node,
            "max_volumes_per_node": await self._max_volumes(),
            "accessible_topology": {"segments": {ZONE: zone}},
        }

    async def _max_volumes(self) -> int:
        """The node's volume limit.  Kubelet asks only once, so this waits for the mount service."""
        if self._location.max_volumes is not None:
            return self._location.max_volumes
        problem = "the mount service does not answer"
        with trio.move_on_after(SERVICE_START_TIMEOUT):
            while True:
                try:
                    return await self._mounts.max_volumes()
                except (Unreachable, DeadlineExceeded) as e:
                    problem = str(e)
                except UnknownMethod:  # COMPAT(0.2)
                    problem = "the mount service is of an older release"
                    break
                await trio.sleep(1)
        log.warning("this node has no volume limit until the driver is restarted: %s", problem)
        return 0

    async def _first_zone(self) -> str:
        """The zone that was reported first on this machine.

        Kubelet locks the zone into a label and refuses the driver if it ever reports another one,
        but the cluster map changes whenever a dfs pod joins or leaves the machine.
        """
        zone_file = self._location.zone_file
        if zone_file is None:
            return await self._own_zone()
        try:
            if not await trio.to_thread.run_sync(pathcheck.exists, zone_file):
                zone = await self._own_zone()
                await trio.to_thread.run_sync(replace_file, zone_file, f"{zone}\n".encode())
            return (await trio.to_thread.run_sync(read_text, zone_file, inputs.SETTING)).strip()
        except OSError as e:
            raise ConfigError(
                f"cannot save this machine's zone in {zone_file}: {e.strerror}; make its directory"
                " writable, or start the driver with --zone"
            ) from e

    async def _own_zone(self) -> str:
        """Read the zone from the cluster map.  Retries, because the registrar exits on an error."""
        end = trio.current_time() + CLUSTER_START_TIMEOUT
        while True:
            try:
                async with connect_as_caller(self._file, {}) as cluster:
                    nodes = cluster.get_map().nodes
            except Unreachable:
                if trio.current_time() > end:
                    raise
                await trio.sleep(1)
            else:
                return next(
                    (n.zone for n in nodes if self._location.node in (n.host, n.name)), "none"
                )

    async def node_stage_volume(
        self, request: messages.NodeStageVolumeRequest
    ) -> messages.NodeStageVolumeResponse:
        """Mount a volume once for all pods of the node, and return when the mount responds.

        The call waits for the exclusive session of a partitioned node to expire.
        """
        require_fields(request, "volume_id", "staging_target_path", "volume_capability")
        access = VolumeAccess.of(request.volume_capability)
        wanted = VolumeId.parse(request.volume_id)
        secret, key = (request.secrets.get(name, "").encode() for name in (CREDENTIAL, KEY))
        async with self._locks.hold(f"mount of {wanted.name}"):
            async with connect_as_caller(self._file, request.secrets) as cluster:
                info, _ = await find_volume(cluster, wanted.name)
            if not wanted.matches(info.volume_id, info.params):
                raise VolumeNotFound(
                    f"volume {wanted.name} was deleted, and a different volume now has its name"
                )
            if is_site(info):
                check_site_access([request.volume_capability])
            # A user's credential gets no parameters. The mount service then checks the type.
            block = fs_type_of(info.params) if info.params else access.block
            check_access(block, [request.volume_capability])
            check_mode(info.name, info.volume_id, info.params, "rw" if access.writes else "ro")
            # A user's credential cannot read the registry, so the volume context says it too.
            shared = is_shared(info) or request.volume_context.get(SHARED) == "true"
            # A restarted kubelet stages again, with the group of any of the volume's pods.
            staged = await self._staged(request.staging_target_path)
            group = access.group if staged is None else group_mounts.group_of(staged, access)
            mount = MountRequest(
                volume=wanted.name,
                target=request.staging_target_path,
                exclusive=access.exclusive and (access.single or bool(block) or not shared),
                read_only=access.read_only,
                options=access.options,
                credential=secret or None,
                key=key or None,
                cluster=str(self._file.absolute()),
                group=None if block else group,
                block=block,
            )
            try:
                await self._mounts.attach(mount, wait=MOUNT_TIMEOUT)
            except InUse as e:
                if not (mount.exclusive or block) or staged is not None:
                    raise
                raise InUse(f"{_ONE_NODE}. dfs says: {e}", *e.details) from e
        return {}

    async def node_unstage_volume(
        self, request: messages.NodeUnstageVolumeRequest
    ) -> messages.NodeUnstageVolumeResponse:
        """Unmount a staged volume, and return when all its writes are committed."""
        require_fields(request, "volume_id", "staging_target_path")
        name = _name(request)
        async with self._locks.hold(f"mount of {name}"):
            staging = Path(request.staging_target_path)
            # The end of a block volume's mount would also remove the mounts of its pods.
            if used := await _in_thread(
                lambda: binds.block_targets(str(staging), name), MOUNT_TIMEOUT
            ):
                raise Refused(
                    "FAILED_PRECONDITION",
                    f"block volume {name} is still published at {used[0]}: unpublish it first",
                )
            for target in await self._targets(name):
                if staging in (Path(target), group_mounts.staging_of(target)):
                    await self._mounts.detach(target)
            await _in_thread(lambda: group_mounts.remove_directories(staging), MOUNT_TIMEOUT)
        return {}

    async def _targets(self, name: str) -> list[str]:
        return [one.target for one in await self._mounts.mounts() if one.volume == name]

    async def _staged(self, path: str) -> MountStatus | None:
        return next((one for one in await self._mounts.mounts() if one.target == path), None)

    async def node_publish_volume(
        self, request: messages.NodePublishVolumeRequest
    ) -> messages.NodePublishVolumeResponse:
        """Bind-mount a staged volume for a pod, and return when it responds there."""
        require_fields(request, "volume_id", "target_path", "volume_capability")
        access = VolumeAccess.of(request.volume_capability)
        name = VolumeId.parse(request.volume_id).name
        staging = request.staging_target_path
        if not staging:
            raise Refused("FAILED_PRECONDITION", "staging_target_path is missing: stage it first")
        async with self._locks.hold(f"mount of {name}"):
            if request.secrets:
                await self._renew(name, staging, request.secrets)
            staged = await self._require_staged(name, staging)
            check_access(staged.block, [request.volume_capability])
            source = staging if staged.block else await self._mount_for_group(staged, access)
            await self._wait_staged(name, source)
            read_only = request.readonly or not access.writes
            if staged.block and access.group is not None and not read_only:
                await _give_to_group(name, source, request.target_path, access.group)
            fences = _fences(name, await self._mounts.mounts())
            if fences and (old := binds.device_at(request.target_path, name)) in fences:
                self._replaced.setdefault(request.target_path, set()).add(old)
            await _in_thread(
                lambda: binds.bind(
                    source,
                    request.target_path,
                    name,
                    read_only=read_only,
                    single=access.single,
                    fenced=bool(fences),
                ),
                MOUNT_TIMEOUT,
            )
            if fences:
                await _in_thread(lambda: sub_paths.renew(request.target_path), MOUNT_TIMEOUT)
        return {}

    async def _renew(self, name: str, staging: str, secrets: Mapping[str, str]) -> None:
        """Pass on the class's Secret, which kubelet reads anew whenever it repeats the call."""
        credential, key = (secrets.get(entry, "").encode() for entry in (CREDENTIAL, KEY))
        try:
            for target in await self._targets(name):
                if Path(staging) in (Path(target), group_mounts.staging_of(target)):
                    await self._mounts.renew(target, credential, key)
        except UnknownMethod:  # COMPAT(0.5)
            log.info("volume %s keeps its secrets until the mount service is upgraded", name)

    async def _require_staged(self, name: str, path: str) -> MountStatus:
        staged = await self._staged(path)
        if staged is None or staged.volume != name:
            raise Refused("FAILED_PRECONDITION", f"volume {name} is not staged at {path}")
        return staged

    async def _mount_for_group(self, staged: MountStatus, access: VolumeAccess) -> str:
        """Return the path of the mount that shows a pod's group, and mount it if necessary.

        An exclusive session allows no second mount. If no pod has the staged mount, the service
        replaces it by one with the new group. Otherwise the call is refused. An idmapped bind mount
        could show another group, but it needs Linux 6.12, and the mount service cannot replace it
        after a crash.
        """
        name = staged.volume
        staging = staged.target
        if group_mounts.group_of(staged, access) == access.group:
            return staging
        conflict = f"volume {name} is already used on this node with another group"
        try:
            if "exclusive" not in staged.options and not access.single:
                target = group_mounts.path_for(staging, access.group)
                await self._mounts.attach_copy(staging, target, access.group, wait=MOUNT_TIMEOUT)
                return target
            targets = await self._targets(name)
            if await _in_thread(
                lambda: group_mounts.is_published(name, staging, targets), MOUNT_TIMEOUT
            ):
                raise Refused(
                    "FAILED_PRECONDITION",
                    f"{conflict}, and its mount is exclusive: stop the other pods, give the pods"
                    " the same fsGroup, or use a ReadWriteMany claim",
                )
            # Kubelet does not unstage a volume that a waiting pod wants.
            await self._mounts.regroup(staging, access.group, wait=MOUNT_TIMEOUT)
        except UnknownMethod as e:  # COMPAT(0.2), COMPAT(0.4)
            raise Refused(
                "FAILED_PRECONDITION",
                f"{conflict}: upgrade the node's mount service, or give the pods the same fsGroup",
            ) from e
        return staging

    async def _wait_staged(self, name: str, path: str) -> None:
        """Wait until the staged mount responds; the mount service may be replacing a dead one."""
        end = trio.current_time() + MOUNT_TIMEOUT
        while True:
            staged = await self._require_staged(name, path)
            if staged.healthy:
                return
            if trio.current_time() > end:
                raise Unreachable(f"volume {name} at {path}: {staged.problem}; {_RESTAGE}")
            if staged.fenced:  # Kubelet does not stage again while an old pod has the volume.
                try:
                    await self._mounts.reattach(path, wait=MOUNT_TIMEOUT)
                except Forbidden as e:
                    raise Forbidden(f"{e}; {_RESTAGE}", *e.details) from e
            await trio.sleep(POLL)

    async def node_unpublish_volume(
        self, request: messages.NodeUnpublishVolumeRequest
    ) -> messages.NodeUnpublishVolumeResponse:
        """Make a pod's writes durable, and remove its bind mount and its target directory.

        Kubelet deletes the pod before it unstages, and a drained machine may be switched off then.
        """
        require_fields(request, "volume_id", "target_path")
        name = _name(request)
        async with self._locks.hold(f"mount of {name}"):
            await self._sync(name, request.target_path)
            await _in_thread(lambda: binds.unbind(request.target_path, name), MOUNT_TIMEOUT)
            self._replaced.pop(request.target_path, None)
            await self._end_unused_group_mounts(name)
        return {}

    async def _sync(self, name: str, target: str) -> None:
        """Raise `DfsError` if waiting can still save writes.  A dead or fenced mount has none."""
        # EIO may mean that the cluster is down. The call then fails, so that kubelet retries it. If
        # the cluster is available, the sync gets one more attempt.
        for is_last_attempt in (False, True):
            try:
                return await _in_thread(lambda: binds.sync(target, name), MOUNT_TIMEOUT)
            except OSError as e:
                if is_last_attempt or e.errno != errno.EIO:
                    log.warning("the last writes to volume %s may be lost: %s", name, e)
                    break
            async with connect_as_caller(self._file, {}) as cluster:
                *_, status = await ask_daemons(cluster)
            if not status["available"]:
                raise Unreachable(
                    f"volume {name} cannot commit its writes, because too few daemons run: see"
                    " `dfs health`"
                )
        return None

    async def _end_unused_group_mounts(self, name: str) -> None:
        try:
            targets = await self._targets(name)
        except (Unreachable, DeadlineExceeded) as e:  # a pod can leave without the service
            log.warning("any group mounts of volume %s stay until it is unstaged: %s", name, e)
            return
        for target in await _in_thread(lambda: group_mounts.unused(name, targets), MOUNT_TIMEOUT):
            await self._mounts.detach(target)

    async def node_get_volume_stats(
        self, request: messages.NodeGetVolumeStatsRequest
    ) -> messages.NodeGetVolumeStatsResponse:
        """Report the usage of a volume, and whether its mount responds."""
        require_fields(request, "volume_id", "volume_path")
        name = VolumeId.parse(request.volume_id).name
        where = self._published(name, request.volume_path)
        problem = await self._problem(name, request.volume_path)
        if not problem:  # statfs on an unresponsive mount could not be interrupted
            try:
                found = await _in_thread(lambda: binds.space(where), STATFS_TIMEOUT)
            except (OSError, DeadlineExceeded) as e:
                problem = str(e)
        if problem:
            return {
                "usage": [{"unit": "BYTES"}],
                "volume_condition": {"abnormal": True, "message": problem},
            }
        inodes: messages.CsiVolumeUsage = {
            "unit": "INODES",
            "total": found.inodes,
            "available": found.inodes_free,
            "used": found.inodes - found.inodes_free,
        }
        size: messages.CsiVolumeUsage = {
            "unit": "BYTES",
            "total": found.total,
            "available": found.available,
            "used": found.used,
        }
        return {
            "usage": [size, inodes] if found.inodes else [size],
            "volume_condition": {"abnormal": False, "message": "the mount responds"},
        }

    def _published(self, name: str, path: str) -> Path:
        where = binds.at(path, name)
        if where is None:
            raise VolumeNotFound(f"volume {name} is not at {path}")
        return where

    async def _problem(self, name: str, path: str) -> str:
        """Return the problem that the mount service reports for a volume at a path, or ""."""
        try:
            staged = await self._mounts.mounts()
        except Unreachable:  # mounts keep running without the service
            return ""
        devices = {binds.device_at(path, name), *self._replaced.get(path, ())}
        for device, reason in _fences(name, staged).items():
            if device in devices:
                return describe_fence(reason)
        broken = (item for one in staged if one.volume == name for item in one.broken.items())
        for pod, reason in broken:
            if pod in Path(path).parts:
                return f"restart pod {pod}, because its mount no longer works: {reason}"
        # The fenced mount of another group does not concern this pod.
        problems = (one.problem for one in staged if one.volume == name and not one.fenced)
        return next(filter(None, problems), "")

    async def node_expand_volume(
        self, request: messages.NodeExpandVolumeRequest
    ) -> messages.NodeExpandVolumeResponse:
        """Grow a block volume.  For any other, wait briefly until the mount has its new quota."""
        require_fields(request, "volume_id", "volume_path")
        where = self._published(VolumeId.parse(request.volume_id).name, request.volume_path)
        least = request.capacity_range.required_bytes
        if stack := stack_at(where):
            return {"capacity_bytes": await _in_thread(lambda: expand(stack, least), MOUNT_TIMEOUT)}
        end = trio.current_time() + STATFS_TIMEOUT
        while True:
            total = (await _in_thread(lambda: binds.space(where), STATFS_TIMEOUT)).total
            if total >= least or trio.current_time() > end:
                return {"capacity_bytes": total}
            await trio.sleep(POLL)


async def _give_to_group(name: str, staging: str, target: str, group: int) -> None:
    """Apply a pod's `fsGroup` to a block volume, unless kubelet only repeats its call.

    With many files, the thread outlasts the call and its lock.  It must therefore not be the thread
    that binds the target, which kubelet may have unpublished by then.
    """
    root = binds.at(staging, name)
    if root and binds.device_at(target, name) != binds.device_at(staging, name):
        await _in_thread(lambda: fs_group.apply(root, group), MOUNT_TIMEOUT)


def _fences(name: str, staged: list[MountStatus]) -> dict[str, str]:
    """Return the reasons of a volume's fenced mounts on this node, by device number."""
    ours = (one for one in staged if one.volume == name)
    return {device: reason for one in ours for device, reason in one.fences.items()}


def _name(request: messages.NodeUnstageVolumeRequest | messages.NodeUnpublishVolumeRequest) -> str:
    """Return the volume name in a request, or "" if the ID is invalid."""
    try:
        return VolumeId.parse(request.volume_id).name
    except VolumeNotFound:
        return ""


async def _in_thread[T](work: Callable[[], T], seconds: float) -> T:
    """Run a system call that may hang in a thread; raises `DeadlineExceeded`."""
    with trio.move_on_after(seconds):
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=_threads)
    raise DeadlineExceeded(f"the mount does not answer within {seconds:g} s")
