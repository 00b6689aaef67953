"""The volume calls of the CSI controller service.

The driver records each CreateVolume request in the volume registry (`RECORD`) and keeps no state
itself.  Any instance of the driver can therefore answer a repeated call.

In the code, `wanted` is what a request asks for, and `there` is the volume that already has that
name, if any.  A *linked* volume has sites or mirrors in other clusters.  To *join* is to become a
site of a volume that another cluster already has.  `restores/` follows a claim's annotations.
"""

import contextlib
import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

import trio

from dfs.client.capacity import watching
from dfs.client.history.timespec import utc_name
from dfs.client.registry import CREATED, ROOT, SEALED_KEY, Registry, VolumeInfo, prepare_params
from dfs.client.session.naming import make_session_name
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import clone_volume, flush_before_capture, mark_now
from dfs.client.states import State
from dfs.client.volumes.links import PARAMETER as LINKS_PARAMETER
from dfs.client.volumes.links import VolumeLinks
from dfs.client.volumes.reconfigure import change_volume
from dfs.client.volumes.settings import VolumeSettings, read_settings
from dfs.client.volumes.usage import change_limits
from dfs.csi import messages
from dfs.csi.block import rules as block_rules
from dfs.csi.connection import KEY, connect_as_caller
from dfs.csi.connection import registry_as_caller as registry
from dfs.csi.deletion import delete_claimed, is_deleted, lasting_snapshots, original_name
from dfs.csi.late_calls import guarded
from dfs.csi.links import lookup, open_linker, unlink
from dfs.csi.named_locks import NamedLocks
from dfs.csi.names import (
    ACCESS_MODES,
    CLUSTER,
    FILLED,
    RECORD,
    RESTORE,
    SnapshotId,
    VolumeId,
    describe_kind,
    own_record,
    stored_record,
)
from dfs.csi.oversized import ALLOW_OVERSIZE, OversizePolicy
from dfs.csi.refusal import Refused, invalid
from dfs.csi.requests import (
    ENCRYPT,
    RequestedLinks,
    RequestedSize,
    VolumeAccess,
    check_site_access,
    page,
    parameters,
    require_fields,
)
from dfs.csi.restores.creation import FirstContents, finish_claim, first_contents, require_same_wish
from dfs.csi.restores.filling import ClaimRestores
from dfs.csi.sizes import clone_size, grow
from dfs.csi.specs import SHARED, CsiVolumeSpec
from dfs.errors import AlreadyExists, NotFound, VolumeNotFound
from dfs.volume import items
from dfs.volume.block import fs_type_of
from dfs.volume.parameters import stored_limit
from dfs.volume.records.params import as_volume_params
from dfs.volume.redundancy import stored_params

log = logging.getLogger(__name__)

LINKED: Final = "linked"  # a key of `RECORD`, set once its `LINKS` have been made
CAPACITY_TIMEOUT = 5.0  # seconds for the servers to report their free space


def volume_message(info: VolumeInfo) -> messages.CsiVolume:
    """Return the fields of the CSI message Volume."""
    found: messages.CsiVolume = {
        "volume_id": str(VolumeId(info.name, info.volume_id.hex())),
        "capacity_bytes": stored_limit(info.params.get("quota_bytes")),
    }
    if is_shared(info):
        found["volume_context"] = {SHARED: "true"}
    kind, _, source = stored_record(info.params).get("source", "").partition(" ")
    if kind == "snapshot":
        found["content_source"] = {"snapshot": {"snapshot_id": source}}
    elif kind:
        found["content_source"] = {"volume": {"volume_id": source}}
    return found


def is_shared(info: VolumeInfo) -> bool:
    """Whether the driver created this very volume for one node and for many."""
    return bool(own_record(info.name, info.params).get(SHARED))


def is_site(info: VolumeInfo) -> bool:
    """Whether other clusters may write to the volume."""
    links = VolumeLinks.of(info.volume_id, info.params)
    return links is not None and bool(links.group)


async def find(volumes: Registry, text: str) -> VolumeInfo:
    """Look up a CSI ID; raises `VolumeNotFound`, also if another volume now has the name."""
    wanted = VolumeId.parse(text)
    info = await volumes.find(wanted.name)
    if not wanted.matches(info.volume_id, info.params):
        raise VolumeNotFound(
            f"volume {wanted.name} was deleted, and a different volume now has its name"
        )
    return info


async def find_snapshot(volumes: Registry, text: str) -> tuple[VolumeInfo, State]:
    """A snapshot and its volume, by its id; raises `NotFound`."""
    if (wanted := SnapshotId.parse(text)) is not None:
        for info in await volumes.list():
            if info.volume_id.hex() == wanted.volume and info.state == CREATED:
                for state in await lasting_snapshots(volumes, info):
                    if state.name == wanted.name:
                        return info, state
    raise NotFound(f"no snapshot has the id {text!r}")


class VolumeController:
    """The handlers for volumes; see `dfs.csi.server.find_handlers`."""

    def __init__(
        self,
        file: Path,
        locks: NamedLocks,
        oversize: OversizePolicy = ALLOW_OVERSIZE,
        restores: ClaimRestores | None = None,
    ) -> None:
        self._file = file
        self._locks = locks
        self._oversize = oversize
        self._restores = restores

    async def create_volume(
        self, request: messages.CreateVolumeRequest
    ) -> messages.CreateVolumeResponse:
        """Create, clone or restore a volume, or return the result of an earlier identical call."""
        wanted = CsiVolumeSpec.of(request)
        async with self._locks.hold(wanted.name), registry(self._file, request.secrets) as opened:
            volumes = guarded(opened, items.volume_key(wanted.name.encode()))
            key = request.secrets.get(KEY, "").strip().encode()
            if wanted.params.get(ENCRYPT) and not key:
                raise invalid(f"an encrypted volume needs a secret with the entry {KEY!r}")
            params = await prepare_params(volumes.cluster, wanted.params, key)
            there = await lookup(volumes, wanted.name)
            wanted = replace(wanted, params=params).with_default_policy(there)
            if there is None:
                await self._check_size(volumes, wanted)
            if any(wanted.links):
                there = await self._create_linked(volumes, wanted, there, request.secrets)
            else:
                there = await self._create(volumes, wanted, there)
            if self._restores is not None and "/" in wanted.claim:
                await finish_claim(self._restores, volumes, wanted, there)
            return {"volume": volume_message(there)}

    async def _check_size(self, volumes: Registry, wanted: CsiVolumeSpec) -> None:
        params = as_volume_params(wanted.params)
        if wanted.source:
            with contextlib.suppress(NotFound):  # `_create` decides what a missing source means.
                source, _ = await _find_source(volumes, wanted)
                params = source.params
        copies = params.get("copies", 0)
        await self._oversize.check(volumes.cluster, wanted.claim, wanted.room.least, copies)

    async def _create(
        self, volumes: Registry, wanted: CsiVolumeSpec, there: VolumeInfo | None
    ) -> VolumeInfo:
        if there is not None and ACCESS_MODES not in stored_record(there.params):
            wanted = replace(wanted, modes=())  # COMPAT(0.3): resume its interrupted call
        if there is not None and there.state == CREATED:
            wanted.check(there)
        else:
            try:
                there = await self._fill(volumes, await self._contents(volumes, wanted, there))
            except AlreadyExists, NotFound, Refused:
                # After these errors, the caller assumes that no volume exists, and deletes none.
                if (there := await _adopt(volumes, wanted)) is None:
                    raise
        is_copy = wanted.source or FILLED in stored_record(there.params)
        if is_copy and (size := stored_limit(there.params.get("quota_bytes"))):
            await grow(volumes, there, size)  # A late attempt writes the clone's first quota again.
        return there

    async def _contents(
        self, volumes: Registry, wanted: CsiVolumeSpec, there: VolumeInfo | None
    ) -> FirstContents:
        if self._restores is None or "/" not in wanted.claim:
            return FirstContents(wanted)
        if there is None:
            return await first_contents(self._restores, volumes, wanted)
        if ROOT not in there.params:
            await require_same_wish(self._restores, wanted)
        # The attempt that has begun the volume has decided.
        begun = stored_record(there.params)
        return FirstContents(
            replace(wanted, restore=begun.get(RESTORE, {}), cluster=begun.get(CLUSTER, ""))
        )

    async def _fill(self, volumes: Registry, contents: FirstContents) -> VolumeInfo:
        wanted = contents.wanted
        if contents.restored is not None:
            return contents.restored
        if contents.past is not None:
            source, state = contents.past
            filled = f"volume {source.name} at {utc_name(state.time)}"
            return await self._clone(volumes, replace(wanted, filled=filled), source, state)
        if wanted.source:
            return await self._clone(volumes, wanted, *await _find_source(volumes, wanted))
        return await volumes.create_prepared(wanted.name, wanted.registered())

    async def _create_linked(
        self,
        volumes: Registry,
        wanted: CsiVolumeSpec,
        there: VolumeInfo | None,
        secrets: Mapping[str, str],
    ) -> VolumeInfo:
        """Create a volume and its links.  Once that is done, a repeated call needs no peer.

        Every step can be repeated, and the last one records `linked`. A call that finds this mark
        contacts no peer, so it cannot undo a failover. A join writes its record after the link. It
        therefore adopts a volume without a record that is already this very site.
        """
        # A join creates the volume without a record, so an interrupted one leaves none.
        if there is not None and (RECORD in there.params or not wanted.links.join):
            wanted.check(there)
            if there.params[RECORD].get(LINKED):
                return there
        async with open_linker(volumes, wanted.name, wanted.links, secrets) as linker:
            await linker.check(there)
            if wanted.links.join:
                await self._contents(volumes, wanted, there)  # This refuses a second source.
                await linker.join()
                size = wanted.room.size or None
                files = wanted.params.get("quota_inodes")
                await change_limits(volumes, wanted.name, size, files)
                there = await volumes.update_params(wanted.name, wanted.registered())
            else:
                there = await self._create(volumes, wanted, there)
            await linker.link(there)
        return await volumes.update_params(
            wanted.name, {RECORD: {**there.params[RECORD], LINKED: True}}
        )

    async def _clone(
        self, volumes: Registry, wanted: CsiVolumeSpec, source: VolumeInfo, state: State | None
    ) -> VolumeInfo:
        if (block := fs_type_of(source.params)) != wanted.block:
            raise invalid(f"a copy of {original_name(source)} is {describe_kind(block)}")
        if state is None:
            await flush_mounts(volumes, source)
        copies = source.params.get("copies", 0)
        if wanted.params.get("copies", copies) != copies:
            raise invalid(
                "a clone has the replication factor or the scheme of its source: omit the"
                " parameters copies and erasure"
            )
        if wanted.params.pop(SEALED_KEY, b"") and SEALED_KEY not in source.params:
            raise invalid(
                f"a clone of {source.name} cannot be encrypted, because the source is not encrypted"
            )
        params = wanted.registered()
        if size := await clone_size(volumes, source, state, wanted.room):
            params["quota_bytes"] = size
        if SEALED_KEY in source.params:  # `_adopt` must not revive a key that has been replaced.
            now = await mark_now(volumes, source)
            params[SEALED_KEY] = (await _settings_in(volumes, source, now.root)).secret
        try:
            return await clone_volume(volumes, source.name, wanted.name, state, params=params)
        except VolumeNotFound as e:
            if wanted.source:
                await _find_source(volumes, wanted)  # A snapshot outlives the name of its volume.
            raise Refused("ABORTED", f"another call came between ({e}): retry") from e

    async def delete_volume(
        self, request: messages.DeleteVolumeRequest
    ) -> messages.DeleteVolumeResponse:
        """Delete a volume in this cluster only.  An unknown or deleted volume is not an error."""
        require_fields(request, "volume_id")
        try:
            wanted = VolumeId.parse(request.volume_id)
        except VolumeNotFound:
            return {}
        async with self._locks.hold(wanted.name), registry(self._file, request.secrets) as volumes:
            by = _session_name(volumes)
            for info in await volumes.list():
                # A former ID does not count: removing a stale PersistentVolume must not delete the
                # restored volume.
                has_id = wanted.id in ("", info.volume_id.hex())
                if has_id and wanted.name in (info.name, original_name(info)):
                    await unlink(volumes, info, by)
                    unlinked = {k: v for k, v in info.params.items() if k != LINKS_PARAMETER}
                    await delete_claimed(
                        volumes, info._replace(params=as_volume_params(unlinked)), by
                    )
        return {}

    async def list_volumes(
        self, request: messages.ListVolumesRequest
    ) -> messages.ListVolumesResponse:
        """List the usable volumes by name, including those made outside the driver."""
        page([], request)  # This refuses invalid paging arguments before connecting.
        async with registry(self._file, {}) as volumes:
            found = [
                (info.name, messages.ListVolumesEntry(volume=volume_message(info)))
                for info in await volumes.list()
                if info.state == CREATED and not is_deleted(info)
            ]
        entries, token = page(found, request)
        return {"entries": entries, "next_token": token}

    async def controller_get_volume(
        self, request: messages.ControllerGetVolumeRequest
    ) -> messages.ControllerGetVolumeResponse:
        """Describe one volume."""
        require_fields(request, "volume_id")
        async with registry(self._file, {}) as volumes:
            return {"volume": volume_message(await find(volumes, request.volume_id)), "status": {}}

    async def validate_volume_capabilities(
        self, request: messages.ValidateVolumeCapabilitiesRequest
    ) -> messages.ValidateVolumeCapabilitiesResponse:
        """Confirm that a volume supports the given capabilities and parameters."""
        require_fields(request, "volume_id", "volume_capabilities")
        async with registry(self._file, request.secrets) as volumes:
            info = await find(volumes, request.volume_id)
        try:
            if RequestedLinks.of(request.parameters).site or is_site(info):
                check_site_access(request.volume_capabilities)
            block_rules.check_access(fs_type_of(info.params), request.volume_capabilities)
            parameters(request.parameters)
            parameters(request.mutable_parameters, mutable=True)
        except Refused as e:
            return {"message": str(e)}
        return {
            "confirmed": {
                "volume_context": request.volume_context,
                "volume_capabilities": request.volume_capabilities,
                "parameters": request.parameters,
                "mutable_parameters": request.mutable_parameters,
            }
        }

    async def get_capacity(
        self, request: messages.GetCapacityRequest
    ) -> messages.GetCapacityResponse:
        """Report the free space of the whole cluster, regardless of the zone."""
        for capability in request.volume_capabilities:
            VolumeAccess.of(capability)
        params = as_volume_params(stored_params(parameters(request.parameters)))
        copies = params.get("copies", 0)
        async with connect_as_caller(self._file, {}) as cluster, watching(cluster) as watch:
            watch.use_copies(lambda: copies)
            with trio.move_on_after(CAPACITY_TIMEOUT):
                await watch.wait_looked()
            return {"available_capacity": watch.capacity()[1]}

    async def controller_expand_volume(
        self, request: messages.ControllerExpandVolumeRequest
    ) -> messages.ControllerExpandVolumeResponse:
        """Raise the quota of a volume, even while it is in use.  Mounts notice the change."""
        require_fields(request, "volume_id", "capacity_range")
        requested = RequestedSize.of(request)
        name = VolumeId.parse(request.volume_id).name
        async with self._locks.hold(name), registry(self._file, request.secrets) as volumes:
            info = await find(volumes, request.volume_id)
            size = stored_limit(info.params.get("quota_bytes"))
            if size and requested.most and size > requested.most:
                raise Refused("OUT_OF_RANGE", f"volume {name} has {size} bytes and cannot shrink")
            block = fs_type_of(info.params)
            if size and size < requested.least:
                if block:
                    requested = block_rules.fitted_size(block, requested)
                claimed = own_record(name, info.params).get("claim", "")
                copies = info.params.get("copies", 0)
                await self._oversize.check(volumes.cluster, claimed, requested.least, copies)
                size = await grow(volumes, info, requested.least)
            return {
                "capacity_bytes": size or requested.size,
                "node_expansion_required": bool(block),
            }

    async def controller_modify_volume(
        self, request: messages.ControllerModifyVolumeRequest
    ) -> messages.ControllerModifyVolumeResponse:
        """Change the mutable parameters of a volume."""
        require_fields(request, "volume_id")
        name = VolumeId.parse(request.volume_id).name
        async with self._locks.hold(name), registry(self._file, request.secrets) as volumes:
            await find(volumes, request.volume_id)
            await change_volume(volumes, name, parameters(request.mutable_parameters, mutable=True))
        return {}


async def _find_source(volumes: Registry, wanted: CsiVolumeSpec) -> tuple[VolumeInfo, State | None]:
    kind, _, text = wanted.source.partition(" ")
    if kind == "snapshot":
        return await find_snapshot(volumes, text)
    return await find(volumes, text), None


async def _adopt(volumes: Registry, wanted: CsiVolumeSpec) -> VolumeInfo | None:
    """Return the volume of another attempt at this request. Raises `AlreadyExists`.

    A clone that has begun holds its own tree, so it is completed even if its source is gone.
    """
    there = await lookup(volumes, wanted.name)
    if there is None:
        return None
    wanted.check(there)
    if there.state == CREATED:
        return there
    if ROOT not in there.params:
        return None
    stored = await _settings_in(volumes, there, there.params[ROOT])
    # The parameters have all other settings, as the source had them when the clone began.
    settings = VolumeSettings(directory_quotas=stored.directory_quotas)
    try:
        return await volumes.finish(there, settings.changed(there.params))
    except AlreadyExists:  # The other attempt has completed it.
        return await volumes.find(there.name)


async def _settings_in(volumes: Registry, info: VolumeInfo, root: bytes) -> VolumeSettings:
    deadline = volumes.session.deadline
    tree = FixedSession(volumes.cluster, info.volume_id, info.params, root, 0, deadline=deadline)
    return await read_settings(tree)


async def flush_mounts(volumes: Registry, info: VolumeInfo) -> None:
    """Make all mounts of a volume commit their writes, and log those that do not respond."""
    if unresponsive := await flush_before_capture(volumes, info.name):
        log.warning("volume %s: not committed in time by %s", info.name, ", ".join(unresponsive))


def _session_name(volumes: Registry) -> str:
    return make_session_name("csi", volumes.cluster.clock.time_ns())
