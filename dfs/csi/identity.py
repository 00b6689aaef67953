"""What the driver is, and what it can do: the calls by which an orchestrator gets to know it."""

from typing import Any

from dfs.version import VERSION

NAME = "csi.dfs"  # what a CSIDriver and storage classes call it
CONTROLLER = (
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
NODE = (
    "STAGE_UNSTAGE_VOLUME",
    "GET_VOLUME_STATS",
    "VOLUME_CONDITION",
    "EXPAND_VOLUME",
    "SINGLE_NODE_MULTI_WRITER",
    "VOLUME_MOUNT_GROUP",
)


class IdentityService:
    """A method for each call, named as that; returns the fields of the answer."""

    async def get_plugin_info(self, _request: Any) -> dict[str, Any]:
        """Name and version."""
        return {"name": NAME, "vendor_version": VERSION}

    async def get_plugin_capabilities(self, _request: Any) -> dict[str, Any]:
        """Nodes have zones, and volumes are reached from all of them."""
        services = ("CONTROLLER_SERVICE", "VOLUME_ACCESSIBILITY_CONSTRAINTS")
        return {
            "capabilities": [
                *({"service": {"type": service}} for service in services),
                {"volume_expansion": {"type": "ONLINE"}},
            ]
        }

    async def probe(self, _request: Any) -> dict[str, Any]:
        """That we answer is all: no restart of the driver brings back a cluster that is away."""
        return {"ready": {"value": True}}

    async def controller_get_capabilities(self, _request: Any) -> dict[str, Any]:
        """See `CONTROLLER`."""
        return {"capabilities": [{"rpc": {"type": kind}} for kind in CONTROLLER]}

    async def node_get_capabilities(self, _request: Any) -> dict[str, Any]:
        """See `NODE`."""
        return {"capabilities": [{"rpc": {"type": kind}} for kind in NODE]}
