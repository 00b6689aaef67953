"""The rules for requests that concern block volumes.  A violation raises `Refused`.

A claim asks for a block volume with the standard means: an fs_type, or the access type block.  Both
are repeated in its PersistentVolume, and drivers before release 0.6 refuse both.  A node with such
a driver therefore never shows the bare image to a pod.

`block` is the type of a block volume, or "" for an ordinary volume.
"""

from collections.abc import Sequence

from dfs.block.options import divide
from dfs.csi import messages
from dfs.csi.names import describe_kind as describe
from dfs.csi.refusal import Refused, invalid
from dfs.csi.requests import RequestedSize, VolumeAccess, access_modes, block_type_for
from dfs.errors import InvalidArgument
from dfs.mounts.fstab import program_arguments
from dfs.volume.block import BLOCK_SIZE, MAX_SIZE, MIN_SIZES, RAW, image_size

# Kubernetes moves this parameter into the capabilities.  Other callers pass it on as it is.
FS_TYPE = "csi.storage.k8s.io/fstype"
DEFAULT_SIZE = 1 << 30  # bytes; only other orchestrators can omit the size


def requested_type(request: messages.CreateVolumeRequest) -> str:
    """Return the type of block volume to create, or ""."""
    capabilities = request.volume_capabilities
    accesses = [VolumeAccess.of(capability) for capability in capabilities]
    named = (access.block for access in accesses if access.block)
    block = next(named, "") or block_type_for(request.parameters.get(FS_TYPE, ""))
    if block and request.parameters.get("site"):
        raise invalid(
            "a block volume cannot be a site, because the writes of two clusters to one image"
            " cannot be merged: give it a mirror instead"
        )
    check_access(block, capabilities)
    is_empty = not request.HasField("volume_content_source")
    if block and is_empty and not any(access.writes for access in accesses):
        raise invalid(
            "a read-only block volume would stay empty: give the claim a snapshot or another claim"
            " as its data source"
        )
    return block


def check_access(block: str, capabilities: Sequence[messages.VolumeCapability]) -> None:
    """Check that a volume can be used in all these ways.  An empty fs_type suits ext4 and XFS."""
    accesses = [VolumeAccess.of(capability) for capability in capabilities]
    for access in accesses:
        if access.block != block and (access.block or block == RAW):
            raise invalid(f"the volume is {describe(block)}")
    if not block:
        return
    if any(mode.startswith("MULTI_NODE") for mode in access_modes(capabilities)):
        raise invalid(
            "several nodes cannot share a block volume, because each kernel caches its blocks and"
            " replays its journal on its own: use ReadWriteOnce or ReadWriteOncePod, or the class"
            " dfs for shared files"
        )
    for access in accesses:
        try:
            divide(program_arguments(access.options))
        except InvalidArgument as e:
            raise invalid(f"mount_flags: {e}") from None


def fitted_size(block: str, requested: RequestedSize) -> RequestedSize:
    """Raise the lower bound to a size that an image can have."""
    wanted = requested.least or image_size(requested.most) or DEFAULT_SIZE
    least = max(image_size(wanted + BLOCK_SIZE - 1), MIN_SIZES[block])
    if least > min(requested.most or MAX_SIZE, MAX_SIZE):
        raise Refused(
            "OUT_OF_RANGE",
            f"the size of a block volume of type {block} is a multiple of {BLOCK_SIZE} bytes, from"
            f" {MIN_SIZES[block] >> 20} MiB to {MAX_SIZE >> 40} TiB",
        )
    return RequestedSize(least, requested.most)
