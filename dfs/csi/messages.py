"""The messages that the driver uses from version 1.12 of the CSI specification.

`dfs.csi.protocol` builds the protobuf classes from these declarations, and mypy checks the handlers
against them. A handler receives a protobuf object, which a subclass of `ReceivedMessage` describes.
It returns the fields of its response as a `TypedDict`.

The order is part of the protocol: fields are numbered from 1 and enum values from 0, without gaps.
An `int` is an int64, a `Sequence` a repeated field, and a `Literal` an enum.
"""

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, TypedDict

from dfs.csi.schema import (
    BoolValue,
    Int32,
    Int64Value,
    OneOf,
    ProtobufTimestamp,
    ReceivedAs,
    ReceivedMessage,
    spec_name,
)

PACKAGE = "csi.v1"

PluginServiceType = Literal["UNKNOWN", "CONTROLLER_SERVICE", "VOLUME_ACCESSIBILITY_CONSTRAINTS"]
ExpansionType = Literal["UNKNOWN", "ONLINE", "OFFLINE"]
AccessModeName = Literal[
    "UNKNOWN",
    "SINGLE_NODE_WRITER",
    "SINGLE_NODE_READER_ONLY",
    "MULTI_NODE_READER_ONLY",
    "MULTI_NODE_SINGLE_WRITER",
    "MULTI_NODE_MULTI_WRITER",
    "SINGLE_NODE_SINGLE_WRITER",
    "SINGLE_NODE_MULTI_WRITER",
]
ControllerRpcType = Literal[
    "UNKNOWN",
    "CREATE_DELETE_VOLUME",
    "PUBLISH_UNPUBLISH_VOLUME",
    "LIST_VOLUMES",
    "GET_CAPACITY",
    "CREATE_DELETE_SNAPSHOT",
    "LIST_SNAPSHOTS",
    "CLONE_VOLUME",
    "PUBLISH_READONLY",
    "EXPAND_VOLUME",
    "LIST_VOLUMES_PUBLISHED_NODES",
    "VOLUME_CONDITION",
    "GET_VOLUME",
    "SINGLE_NODE_MULTI_WRITER",
    "MODIFY_VOLUME",
    "GET_SNAPSHOT",
]
NodeRpcType = Literal[
    "UNKNOWN",
    "STAGE_UNSTAGE_VOLUME",
    "GET_VOLUME_STATS",
    "EXPAND_VOLUME",
    "VOLUME_CONDITION",
    "SINGLE_NODE_MULTI_WRITER",
    "VOLUME_MOUNT_GROUP",
]
UsageUnit = Literal["UNKNOWN", "BYTES", "INODES"]


class GetPluginInfoRequest(ReceivedMessage):
    pass


class GetPluginInfoResponse(TypedDict, total=False):
    name: str
    vendor_version: str
    manifest: Mapping[str, str]


class GetPluginCapabilitiesRequest(ReceivedMessage):
    pass


class GetPluginCapabilitiesResponse(TypedDict, total=False):
    capabilities: Sequence[PluginCapability]


class PluginCapability(TypedDict, total=False):
    service: Annotated[PluginService, OneOf("type")]
    volume_expansion: Annotated[VolumeExpansion, OneOf("type")]


@spec_name("PluginCapability.Service")
class PluginService(TypedDict, total=False):
    type: PluginServiceType


@spec_name("PluginCapability.VolumeExpansion")
class VolumeExpansion(TypedDict, total=False):
    type: ExpansionType


class ProbeRequest(ReceivedMessage):
    pass


class ProbeResponse(TypedDict, total=False):
    ready: BoolValue


class CreateVolumeRequest(ReceivedMessage):
    name: str
    capacity_range: CapacityRange
    volume_capabilities: Sequence[VolumeCapability]
    parameters: Mapping[str, str]
    secrets: Mapping[str, str]
    volume_content_source: ReceivedAs[VolumeContentSource]
    accessibility_requirements: TopologyRequirement
    mutable_parameters: Mapping[str, str]


class CreateVolumeResponse(TypedDict, total=False):
    volume: CsiVolume


class VolumeContentSource(TypedDict, total=False):
    snapshot: Annotated[ContentSnapshot, OneOf("type")]
    volume: Annotated[ContentVolume, OneOf("type")]


@spec_name("VolumeContentSource.SnapshotSource")
class ContentSnapshot(TypedDict, total=False):
    snapshot_id: str


@spec_name("VolumeContentSource.VolumeSource")
class ContentVolume(TypedDict, total=False):
    volume_id: str


class VolumeCapability(ReceivedMessage):
    block: Annotated[BlockVolume, OneOf("access_type")]
    mount: Annotated[MountVolume, OneOf("access_type")]
    access_mode: CsiAccessMode


@spec_name("VolumeCapability.BlockVolume")
class BlockVolume(ReceivedMessage):
    pass


@spec_name("VolumeCapability.MountVolume")
class MountVolume(ReceivedMessage):
    fs_type: str
    mount_flags: Sequence[str]
    volume_mount_group: str


@spec_name("VolumeCapability.AccessMode")
class CsiAccessMode(ReceivedMessage):
    mode: Annotated[int, AccessModeName]  # `dfs.csi.protocol.label` gives the name.


class CapacityRange(ReceivedMessage):
    required_bytes: int
    limit_bytes: int


@spec_name("Volume")
class CsiVolume(TypedDict, total=False):
    capacity_bytes: int
    volume_id: str
    volume_context: Mapping[str, str]
    content_source: VolumeContentSource
    accessible_topology: Sequence[CsiTopology]


class TopologyRequirement(ReceivedMessage):
    requisite: Sequence[ReceivedAs[CsiTopology]]
    preferred: Sequence[ReceivedAs[CsiTopology]]


@spec_name("Topology")
class CsiTopology(TypedDict, total=False):
    segments: Mapping[str, str]


class DeleteVolumeRequest(ReceivedMessage):
    volume_id: str
    secrets: Mapping[str, str]


class DeleteVolumeResponse(TypedDict):
    pass


class ValidateVolumeCapabilitiesRequest(ReceivedMessage):
    volume_id: str
    volume_context: Mapping[str, str]
    volume_capabilities: Sequence[VolumeCapability]
    parameters: Mapping[str, str]
    secrets: Mapping[str, str]
    mutable_parameters: Mapping[str, str]


class ValidateVolumeCapabilitiesResponse(TypedDict, total=False):
    confirmed: ConfirmedCapabilities
    message: str


@spec_name("ValidateVolumeCapabilitiesResponse.Confirmed")
class ConfirmedCapabilities(TypedDict, total=False):
    volume_context: Mapping[str, str]
    volume_capabilities: Sequence[VolumeCapability]
    parameters: Mapping[str, str]
    mutable_parameters: Mapping[str, str]


class ListVolumesRequest(ReceivedMessage):
    max_entries: Int32
    starting_token: str


class ListVolumesResponse(TypedDict, total=False):
    entries: Sequence[ListVolumesEntry]
    next_token: str


@spec_name("ListVolumesResponse.VolumeStatus")
class ListVolumesStatus(TypedDict, total=False):
    published_node_ids: Sequence[str]
    volume_condition: CsiVolumeCondition


@spec_name("ListVolumesResponse.Entry")
class ListVolumesEntry(TypedDict, total=False):
    volume: CsiVolume
    status: ListVolumesStatus


class ControllerGetVolumeRequest(ReceivedMessage):
    volume_id: str


class ControllerGetVolumeResponse(TypedDict, total=False):
    volume: CsiVolume
    status: GetVolumeStatus


@spec_name("ControllerGetVolumeResponse.VolumeStatus")
class GetVolumeStatus(TypedDict, total=False):
    published_node_ids: Sequence[str]
    volume_condition: CsiVolumeCondition


class ControllerModifyVolumeRequest(ReceivedMessage):
    volume_id: str
    secrets: Mapping[str, str]
    mutable_parameters: Mapping[str, str]


class ControllerModifyVolumeResponse(TypedDict):
    pass


class GetCapacityRequest(ReceivedMessage):
    volume_capabilities: Sequence[VolumeCapability]
    parameters: Mapping[str, str]
    accessible_topology: ReceivedAs[CsiTopology]


class GetCapacityResponse(TypedDict, total=False):
    available_capacity: int
    maximum_volume_size: Int64Value
    minimum_volume_size: Int64Value


class ControllerGetCapabilitiesRequest(ReceivedMessage):
    pass


class ControllerGetCapabilitiesResponse(TypedDict, total=False):
    capabilities: Sequence[ControllerServiceCapability]


class ControllerServiceCapability(TypedDict, total=False):
    rpc: Annotated[ControllerRpc, OneOf("type")]


@spec_name("ControllerServiceCapability.RPC")
class ControllerRpc(TypedDict, total=False):
    type: ControllerRpcType


class ControllerExpandVolumeRequest(ReceivedMessage):
    volume_id: str
    capacity_range: CapacityRange
    secrets: Mapping[str, str]
    volume_capability: VolumeCapability


class ControllerExpandVolumeResponse(TypedDict, total=False):
    capacity_bytes: int
    node_expansion_required: bool


class CreateSnapshotRequest(ReceivedMessage):
    source_volume_id: str
    name: str
    secrets: Mapping[str, str]
    parameters: Mapping[str, str]


class CreateSnapshotResponse(TypedDict, total=False):
    snapshot: CsiSnapshot


@spec_name("Snapshot")
class CsiSnapshot(TypedDict, total=False):
    size_bytes: int
    snapshot_id: str
    source_volume_id: str
    creation_time: ProtobufTimestamp
    ready_to_use: bool
    group_snapshot_id: str


class DeleteSnapshotRequest(ReceivedMessage):
    snapshot_id: str
    secrets: Mapping[str, str]


class DeleteSnapshotResponse(TypedDict):
    pass


class ListSnapshotsRequest(ReceivedMessage):
    max_entries: Int32
    starting_token: str
    source_volume_id: str
    snapshot_id: str
    secrets: Mapping[str, str]


class ListSnapshotsResponse(TypedDict, total=False):
    entries: Sequence[ListSnapshotsEntry]
    next_token: str


@spec_name("ListSnapshotsResponse.Entry")
class ListSnapshotsEntry(TypedDict, total=False):
    snapshot: CsiSnapshot


class GetSnapshotRequest(ReceivedMessage):
    snapshot_id: str
    secrets: Mapping[str, str]


class GetSnapshotResponse(TypedDict, total=False):
    snapshot: CsiSnapshot


class NodeStageVolumeRequest(ReceivedMessage):
    volume_id: str
    publish_context: Mapping[str, str]
    staging_target_path: str
    volume_capability: VolumeCapability
    secrets: Mapping[str, str]
    volume_context: Mapping[str, str]


class NodeStageVolumeResponse(TypedDict):
    pass


class NodeUnstageVolumeRequest(ReceivedMessage):
    volume_id: str
    staging_target_path: str


class NodeUnstageVolumeResponse(TypedDict):
    pass


class NodePublishVolumeRequest(ReceivedMessage):
    volume_id: str
    publish_context: Mapping[str, str]
    staging_target_path: str
    target_path: str
    volume_capability: VolumeCapability
    readonly: bool
    secrets: Mapping[str, str]
    volume_context: Mapping[str, str]


class NodePublishVolumeResponse(TypedDict):
    pass


class NodeUnpublishVolumeRequest(ReceivedMessage):
    volume_id: str
    target_path: str


class NodeUnpublishVolumeResponse(TypedDict):
    pass


class NodeGetVolumeStatsRequest(ReceivedMessage):
    volume_id: str
    volume_path: str
    staging_target_path: str


class NodeGetVolumeStatsResponse(TypedDict, total=False):
    usage: Sequence[CsiVolumeUsage]
    volume_condition: CsiVolumeCondition


@spec_name("VolumeUsage")
class CsiVolumeUsage(TypedDict, total=False):
    available: int
    total: int
    used: int
    unit: UsageUnit


@spec_name("VolumeCondition")
class CsiVolumeCondition(TypedDict, total=False):
    abnormal: bool
    message: str


class NodeExpandVolumeRequest(ReceivedMessage):
    volume_id: str
    volume_path: str
    capacity_range: CapacityRange
    staging_target_path: str
    volume_capability: VolumeCapability
    secrets: Mapping[str, str]


class NodeExpandVolumeResponse(TypedDict, total=False):
    capacity_bytes: int


class NodeGetCapabilitiesRequest(ReceivedMessage):
    pass


class NodeGetCapabilitiesResponse(TypedDict, total=False):
    capabilities: Sequence[NodeServiceCapability]


class NodeServiceCapability(TypedDict, total=False):
    rpc: Annotated[NodeRpc, OneOf("type")]


@spec_name("NodeServiceCapability.RPC")
class NodeRpc(TypedDict, total=False):
    type: NodeRpcType


class NodeGetInfoRequest(ReceivedMessage):
    pass


class NodeGetInfoResponse(TypedDict, total=False):
    node_id: str
    max_volumes_per_node: int
    accessible_topology: CsiTopology


SERVICES = {
    "Identity": ("GetPluginInfo", "GetPluginCapabilities", "Probe"),
    "Controller": (
        "CreateVolume",
        "DeleteVolume",
        "ValidateVolumeCapabilities",
        "ListVolumes",
        "GetCapacity",
        "ControllerGetCapabilities",
        "CreateSnapshot",
        "DeleteSnapshot",
        "ListSnapshots",
        "GetSnapshot",
        "ControllerExpandVolume",
        "ControllerGetVolume",
        "ControllerModifyVolume",
    ),
    "Node": (
        "NodeStageVolume",
        "NodeUnstageVolume",
        "NodePublishVolume",
        "NodeUnpublishVolume",
        "NodeGetVolumeStats",
        "NodeExpandVolume",
        "NodeGetCapabilities",
        "NodeGetInfo",
    ),
}
