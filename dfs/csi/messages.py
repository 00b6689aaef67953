"""The messages that the driver uses from version 1.12 of the CSI specification.

Each line has the name of a message or an enum, and then its fields or values in numerical order.
The numbers have no gaps: fields start at 1 and enum values at 0.  A field is `type name`.  `*`
marks a repeated field, and `map` maps strings to strings.  Fields marked with `|` form a oneof,
whose name is in parentheses.  `dfs.csi.protocol` builds the protobuf classes from these tables.
"""

PACKAGE = "csi.v1"

MESSAGES = """
GetPluginInfoRequest:
GetPluginInfoResponse: string name, string vendor_version, map manifest
GetPluginCapabilitiesRequest:
GetPluginCapabilitiesResponse: *PluginCapability capabilities
PluginCapability: (type) |PluginCapability.Service service, |PluginCapability.VolumeExpansion volume_expansion
PluginCapability.Service: PluginCapability.Service.Type type
PluginCapability.VolumeExpansion: PluginCapability.VolumeExpansion.Type type
ProbeRequest:
ProbeResponse: google.protobuf.BoolValue ready

CreateVolumeRequest: string name, CapacityRange capacity_range, *VolumeCapability volume_capabilities, map parameters, map secrets, VolumeContentSource volume_content_source, TopologyRequirement accessibility_requirements, map mutable_parameters
CreateVolumeResponse: Volume volume
VolumeContentSource: (type) |VolumeContentSource.SnapshotSource snapshot, |VolumeContentSource.VolumeSource volume
VolumeContentSource.SnapshotSource: string snapshot_id
VolumeContentSource.VolumeSource: string volume_id
VolumeCapability: (access_type) |VolumeCapability.BlockVolume block, |VolumeCapability.MountVolume mount, VolumeCapability.AccessMode access_mode
VolumeCapability.BlockVolume:
VolumeCapability.MountVolume: string fs_type, *string mount_flags, string volume_mount_group
VolumeCapability.AccessMode: VolumeCapability.AccessMode.Mode mode
CapacityRange: int64 required_bytes, int64 limit_bytes
Volume: int64 capacity_bytes, string volume_id, map volume_context, VolumeContentSource content_source, *Topology accessible_topology
TopologyRequirement: *Topology requisite, *Topology preferred
Topology: map segments
DeleteVolumeRequest: string volume_id, map secrets
DeleteVolumeResponse:
ValidateVolumeCapabilitiesRequest: string volume_id, map volume_context, *VolumeCapability volume_capabilities, map parameters, map secrets, map mutable_parameters
ValidateVolumeCapabilitiesResponse: ValidateVolumeCapabilitiesResponse.Confirmed confirmed, string message
ValidateVolumeCapabilitiesResponse.Confirmed: map volume_context, *VolumeCapability volume_capabilities, map parameters, map mutable_parameters
ListVolumesRequest: int32 max_entries, string starting_token
ListVolumesResponse: *ListVolumesResponse.Entry entries, string next_token
ListVolumesResponse.VolumeStatus: *string published_node_ids, VolumeCondition volume_condition
ListVolumesResponse.Entry: Volume volume, ListVolumesResponse.VolumeStatus status
ControllerGetVolumeRequest: string volume_id
ControllerGetVolumeResponse: Volume volume, ControllerGetVolumeResponse.VolumeStatus status
ControllerGetVolumeResponse.VolumeStatus: *string published_node_ids, VolumeCondition volume_condition
ControllerModifyVolumeRequest: string volume_id, map secrets, map mutable_parameters
ControllerModifyVolumeResponse:
GetCapacityRequest: *VolumeCapability volume_capabilities, map parameters, Topology accessible_topology
GetCapacityResponse: int64 available_capacity, google.protobuf.Int64Value maximum_volume_size, google.protobuf.Int64Value minimum_volume_size
ControllerGetCapabilitiesRequest:
ControllerGetCapabilitiesResponse: *ControllerServiceCapability capabilities
ControllerServiceCapability: (type) |ControllerServiceCapability.RPC rpc
ControllerServiceCapability.RPC: ControllerServiceCapability.RPC.Type type
ControllerExpandVolumeRequest: string volume_id, CapacityRange capacity_range, map secrets, VolumeCapability volume_capability
ControllerExpandVolumeResponse: int64 capacity_bytes, bool node_expansion_required

CreateSnapshotRequest: string source_volume_id, string name, map secrets, map parameters
CreateSnapshotResponse: Snapshot snapshot
Snapshot: int64 size_bytes, string snapshot_id, string source_volume_id, google.protobuf.Timestamp creation_time, bool ready_to_use, string group_snapshot_id
DeleteSnapshotRequest: string snapshot_id, map secrets
DeleteSnapshotResponse:
ListSnapshotsRequest: int32 max_entries, string starting_token, string source_volume_id, string snapshot_id, map secrets
ListSnapshotsResponse: *ListSnapshotsResponse.Entry entries, string next_token
ListSnapshotsResponse.Entry: Snapshot snapshot
GetSnapshotRequest: string snapshot_id, map secrets
GetSnapshotResponse: Snapshot snapshot

NodeStageVolumeRequest: string volume_id, map publish_context, string staging_target_path, VolumeCapability volume_capability, map secrets, map volume_context
NodeStageVolumeResponse:
NodeUnstageVolumeRequest: string volume_id, string staging_target_path
NodeUnstageVolumeResponse:
NodePublishVolumeRequest: string volume_id, map publish_context, string staging_target_path, string target_path, VolumeCapability volume_capability, bool readonly, map secrets, map volume_context
NodePublishVolumeResponse:
NodeUnpublishVolumeRequest: string volume_id, string target_path
NodeUnpublishVolumeResponse:
NodeGetVolumeStatsRequest: string volume_id, string volume_path, string staging_target_path
NodeGetVolumeStatsResponse: *VolumeUsage usage, VolumeCondition volume_condition
VolumeUsage: int64 available, int64 total, int64 used, VolumeUsage.Unit unit
VolumeCondition: bool abnormal, string message
NodeExpandVolumeRequest: string volume_id, string volume_path, CapacityRange capacity_range, string staging_target_path, VolumeCapability volume_capability, map secrets
NodeExpandVolumeResponse: int64 capacity_bytes
NodeGetCapabilitiesRequest:
NodeGetCapabilitiesResponse: *NodeServiceCapability capabilities
NodeServiceCapability: (type) |NodeServiceCapability.RPC rpc
NodeServiceCapability.RPC: NodeServiceCapability.RPC.Type type
NodeGetInfoRequest:
NodeGetInfoResponse: string node_id, int64 max_volumes_per_node, Topology accessible_topology
"""

ENUMS = """
PluginCapability.Service.Type: UNKNOWN CONTROLLER_SERVICE VOLUME_ACCESSIBILITY_CONSTRAINTS
PluginCapability.VolumeExpansion.Type: UNKNOWN ONLINE OFFLINE
VolumeCapability.AccessMode.Mode: UNKNOWN SINGLE_NODE_WRITER SINGLE_NODE_READER_ONLY MULTI_NODE_READER_ONLY MULTI_NODE_SINGLE_WRITER MULTI_NODE_MULTI_WRITER SINGLE_NODE_SINGLE_WRITER SINGLE_NODE_MULTI_WRITER
ControllerServiceCapability.RPC.Type: UNKNOWN CREATE_DELETE_VOLUME PUBLISH_UNPUBLISH_VOLUME LIST_VOLUMES GET_CAPACITY CREATE_DELETE_SNAPSHOT LIST_SNAPSHOTS CLONE_VOLUME PUBLISH_READONLY EXPAND_VOLUME LIST_VOLUMES_PUBLISHED_NODES VOLUME_CONDITION GET_VOLUME SINGLE_NODE_MULTI_WRITER MODIFY_VOLUME GET_SNAPSHOT
NodeServiceCapability.RPC.Type: UNKNOWN STAGE_UNSTAGE_VOLUME GET_VOLUME_STATS EXPAND_VOLUME VOLUME_CONDITION SINGLE_NODE_MULTI_WRITER VOLUME_MOUNT_GROUP
VolumeUsage.Unit: UNKNOWN BYTES INODES
"""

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
