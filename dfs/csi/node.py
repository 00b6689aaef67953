"""The calls for the node on which the driver runs.

To stage a volume is to have the machine's mount service mount it, to publish it is a bind mount of
that.  The driver itself serves no mount, so nothing depends on how long it lives.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import trio

from dfs.admin.sharedfile import replace_file
from dfs.client.opening import find_volume
from dfs.csi import binds
from dfs.csi.connection import CREDENTIAL, KEY, connect_as_caller
from dfs.csi.identity import NAME
from dfs.csi.named_locks import NamedLocks
from dfs.csi.names import VolumeId
from dfs.csi.refusal import Refused
from dfs.csi.requests import VolumeAccess, require_fields
from dfs.csi.volumes import SHARED, is_shared
from dfs.errors import ConfigError, DeadlineExceeded, Unreachable, VolumeNotFound
from dfs.mountservice.client import MountRequest, MountService, MountStatus

T = TypeVar("T")
ZONE = f"topology.{NAME}/zone"  # the key of a node's zone
MOUNT_TIMEOUT = 30.0  # seconds for a mount: a node that was cut off keeps others out for 15
STATFS_TIMEOUT = 5.0  # seconds for a mount to say how full it is
POLL = 0.2
CLUSTER_START_TIMEOUT = (
    60.0  # seconds for a cluster that starts together with us; kubelet waits for 120
)


@dataclass(frozen=True, slots=True)
class NodeLocation:
    """Where the driver runs.

    Without a `zone` the cluster is asked once for that of the host, and the answer is kept in the
    file `memory`.
    """

    node: str
    zone: str = ""
    zone_file: Path | None = None


class NodeService:
    """A method for each call, named as that; returns the fields of the answer."""

    def __init__(
        self, file: Path, mounts: MountService, turns: NamedLocks, place: NodeLocation
    ) -> None:
        """`file`: of the cluster; `mounts`: of this machine."""
        self._file = file
        self._mounts = mounts
        self._turns = turns
        self._place = place

    async def node_get_info(self, _request: Any) -> dict[str, Any]:
        """The node's name and zone."""
        zone = self._place.zone or await self._first_zone()
        return {"node_id": self._place.node, "accessible_topology": {"segments": {ZONE: zone}}}

    async def _first_zone(self) -> str:
        """The zone that was reported first on this machine.

        Kubelet turns the zone into a label and refuses the driver if it ever reports another one,
        but the cluster map changes whenever a dfs pod joins or leaves the machine.
        """
        memory = self._place.zone_file
        if memory is None:
            return await self._own_zone()
        try:
            if not await trio.Path(memory).exists():
                zone = await self._own_zone()
                await trio.to_thread.run_sync(replace_file, memory, f"{zone}\n".encode())
            return (await trio.Path(memory).read_text()).strip()
        except OSError as e:
            raise ConfigError(
                f"cannot save this machine's zone in {memory}: {e.strerror}; make its directory"
                " writable, or start the driver with --zone"
            ) from e

    async def _own_zone(self) -> str:
        """As the cluster has it, which is waited for: the registrar ends when it is refused."""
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
                return next((n.zone for n in nodes if self._place.node in (n.host, n.name)), "none")

    async def node_stage_volume(self, request: Any) -> dict[str, Any]:
        """Mount a volume, once for all pods of the node; returns when the mount answers.

        Whoever has it for himself and was cut off is waited for.
        """
        require_fields(request, "volume_id", "staging_target_path", "volume_capability")
        access = VolumeAccess.of(request.volume_capability)
        wanted = VolumeId.parse(request.volume_id)
        secret, key = (request.secrets.get(name, "").encode() for name in (CREDENTIAL, KEY))
        async with self._turns.hold(f"mount of {wanted.name}"):
            async with connect_as_caller(self._file, request.secrets) as cluster:
                info, _ = await find_volume(cluster, wanted.name)
            if wanted.id not in ("", info.volume_id.hex()):
                raise VolumeNotFound(
                    f"volume {wanted.name} was deleted, and a different volume now has its name"
                )
            # A user's credential cannot read the registry, so the volume context says it too.
            shared = is_shared(info) or request.volume_context.get(SHARED) == "true"
            mount = MountRequest(
                volume=wanted.name,
                target=request.staging_target_path,
                exclusive=access.exclusive and (access.single or not shared),
                read_only=access.read_only,
                options=access.options,
                credential=secret or None,
                key=key or None,
                cluster=str(self._file.absolute()),
                group=access.group,
            )
            await self._mounts.attach(mount, wait=MOUNT_TIMEOUT)
        return {}

    async def node_unstage_volume(self, request: Any) -> dict[str, Any]:
        """End that; returns when everything written is in the cluster."""
        require_fields(request, "volume_id", "staging_target_path")
        name = _name(request)
        async with self._turns.hold(f"mount of {name}"):
            staged = await self._staged(request.staging_target_path)
            if staged is not None and staged.volume == name:
                await self._mounts.detach(request.staging_target_path)
        return {}

    async def _staged(self, path: str) -> MountStatus | None:
        return next((one for one in await self._mounts.mounts() if one.target == path), None)

    async def node_publish_volume(self, request: Any) -> dict[str, Any]:
        """Show a staged volume to a pod; returns when it answers there."""
        require_fields(request, "volume_id", "target_path", "volume_capability")
        access = VolumeAccess.of(request.volume_capability)
        name, staging = VolumeId.parse(request.volume_id).name, request.staging_target_path
        if not staging:
            raise Refused("FAILED_PRECONDITION", "staging_target_path is missing: stage it first")
        async with self._turns.hold(f"mount of {name}"):
            await self._wait_staged(name, staging, access)
            await _in_thread(
                lambda: binds.bind(
                    staging,
                    request.target_path,
                    name,
                    read_only=request.readonly or not access.writes,
                    single=access.single,
                ),
                MOUNT_TIMEOUT,
            )
        return {}

    async def _wait_staged(self, name: str, path: str, access: VolumeAccess) -> None:
        """Until the mount answers; one that has died is being replaced."""
        end = trio.current_time() + MOUNT_TIMEOUT
        while True:
            staged = await self._staged(path)
            if staged is None or staged.volume != name:
                raise Refused("FAILED_PRECONDITION", f"volume {name} is not staged at {path}")
            group = [f"gid={access.group}"] if access.group is not None else []
            if _groups(staged.options) != _groups(access.options) + group:
                raise Refused(
                    "FAILED_PRECONDITION",
                    f"volume {name} is already used on this node with another group: pods that"
                    " share a volume on a node need the same fsGroup",
                )
            if staged.healthy:
                return
            if trio.current_time() > end:
                raise Unreachable(f"volume {name} at {path}: {staged.problem}")
            await trio.sleep(POLL)

    async def node_unpublish_volume(self, request: Any) -> dict[str, Any]:
        """End that, and remove the target."""
        require_fields(request, "volume_id", "target_path")
        name = _name(request)
        async with self._turns.hold(f"mount of {name}"):
            await _in_thread(lambda: binds.unbind(request.target_path, name), MOUNT_TIMEOUT)
        return {}

    async def node_get_volume_stats(self, request: Any) -> dict[str, Any]:
        """How full a volume is, and whether it answers."""
        require_fields(request, "volume_id", "volume_path")
        name = VolumeId.parse(request.volume_id).name
        where = self._published(name, request.volume_path)
        problem = await self._problem(name)
        if not problem:  # who looks at a mount that does not answer cannot be stopped
            try:
                found = await _in_thread(lambda: binds.space(where), STATFS_TIMEOUT)
            except (OSError, DeadlineExceeded) as e:
                problem = str(e)
        if problem:
            return {
                "usage": [{"unit": "BYTES"}],
                "volume_condition": {"abnormal": True, "message": problem},
            }
        inodes = {
            "total": found.inodes,
            "available": found.inodes_free,
            "used": found.inodes - found.inodes_free,
        }
        size = {"total": found.total, "available": found.available, "used": found.used}
        return {
            "usage": [{"unit": "BYTES", **size}, {"unit": "INODES", **inodes}],
            "volume_condition": {"abnormal": False, "message": "the mount responds"},
        }

    def _published(self, name: str, path: str) -> Path:
        where = binds.at(path, name)
        if where is None:
            raise VolumeNotFound(f"volume {name} is not at {path}")
        return where

    async def _problem(self, name: str) -> str:
        """What the mount service knows to be wrong with a volume."""
        try:
            staged = await self._mounts.mounts()
        except Unreachable:  # mounts go on without it
            return ""
        return next((one.problem for one in staged if one.volume == name and one.problem), "")

    async def node_expand_volume(self, request: Any) -> dict[str, Any]:
        """Nothing to do: mounts hear of their limits; returns when this one has."""
        require_fields(request, "volume_id", "volume_path")
        where = self._published(VolumeId.parse(request.volume_id).name, request.volume_path)
        end = trio.current_time() + STATFS_TIMEOUT
        while True:
            total = (await _in_thread(lambda: binds.space(where), STATFS_TIMEOUT)).total
            if total >= request.capacity_range.required_bytes or trio.current_time() > end:
                return {"capacity_bytes": total}
            await trio.sleep(POLL)


def _groups(options: Sequence[str]) -> list[str]:
    return [one for one in options if one.startswith("gid=")]


def _name(request: Any) -> str:
    """Of a volume that may not exist any more; "" if it never did."""
    try:
        return VolumeId.parse(request.volume_id).name
    except VolumeNotFound:
        return ""


async def _in_thread(work: Callable[[], T], seconds: float) -> T:
    """What the kernel may keep us waiting for; raises `DeadlineExceeded`."""
    with trio.move_on_after(seconds):
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True)
    raise DeadlineExceeded(f"the mount does not answer within {seconds:g} s")
