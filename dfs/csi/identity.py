"""The calls that report the driver's name, health and capabilities."""

from dfs.csi import messages
from dfs.version import VERSION

NAME = "csi.dfs"  # as in the CSIDriver object and in storage classes
CONTROLLER: tuple[messages.ControllerRpcType, ...] = (
    "CREATE_DELETE_VOLUME",
    "LIST_VOLUMES",
    "GET_VOLUME",
    "GET_CAPACITY",
    "CREATE_DELETE_SNAPSHOT",
    "LIST_SNAPSHOTS",
    "GET_SNAPSHOT",
    "CLONE_VOLUME",
    "EXPAND_VOLUME",
    "MODIFY_VOLUME",
    "SINGLE_NODE_MULTI_WRITER",
)
NODE: tuple[messages.NodeRpcType, ...] = (
    "STAGE_UNSTAGE_VOLUME",
    "GET_VOLUME_STATS",
    "VOLUME_CONDITION",
    "EXPAND_VOLUME",
    "SINGLE_NODE_MULTI_WRITER",
    "VOLUME_MOUNT_GROUP",
)


class IdentityService:
    """The CSI identity service, and the capability calls of the other two services."""

    async def get_plugin_info(
        self, _request: messages.GetPluginInfoRequest
    ) -> messages.GetPluginInfoResponse:
        """Report the name and the version."""
        return {"name": NAME, "vendor_version": VERSION}

    async def get_plugin_capabilities(
        self, _request: messages.GetPluginCapabilitiesRequest
    ) -> messages.GetPluginCapabilitiesResponse:
        """Nodes report zones, although every zone can reach every volume."""
        return {
            "capabilities": [
                {"service": {"type": "CONTROLLER_SERVICE"}},
                {"service": {"type": "VOLUME_ACCESSIBILITY_CONSTRAINTS"}},
                {"volume_expansion": {"type": "ONLINE"}},
            ]
        }

    async def probe(self, _request: messages.ProbeRequest) -> messages.ProbeResponse:
        """Always ready, because restarting the driver would not help an unreachable cluster."""
        return {"ready": {"value": True}}

    async def controller_get_capabilities(
        self, _request: messages.ControllerGetCapabilitiesRequest
    ) -> messages.ControllerGetCapabilitiesResponse:
        """See `CONTROLLER`."""
        return {"capabilities": [{"rpc": {"type": kind}} for kind in CONTROLLER]}

    async def node_get_capabilities(
        self, _request: messages.NodeGetCapabilitiesRequest
    ) -> messages.NodeGetCapabilitiesResponse:
        """See `NODE`."""
        return {"capabilities": [{"rpc": {"type": kind}} for kind in NODE]}
