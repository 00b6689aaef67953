"""The node's part in expanding a block volume."""

from pathlib import Path

from dfs.block.growth import GrowthRefused, grow
from dfs.block.stack import BlockStack
from dfs.csi.refusal import Refused
from dfs.errors import Busy, Unreachable
from dfs.volume.block import IMAGE

_being_grown: set[BlockStack] = set()


def expand(stack: BlockStack, least: int) -> int:
    """Grow the device and its file system, and return the size in bytes.  This call blocks.

    The mount process does the same by itself, but kubelet needs to know the outcome.
    """
    image_mount = stack.image_mount()
    if image_mount is None:
        raise Unreachable("the block volume has failed on this node: restart its pods")
    if stack in _being_grown:  # Kubelet's retries must not pile up threads in a full cluster.
        raise Busy("the block volume is still growing: see `dfs health`")
    _being_grown.add(stack)
    try:
        return grow(Path(image_mount.point, IMAGE), at_least=least)
    except GrowthRefused as e:  # With this code, kubelet waits for the next mount.
        raise Refused("FAILED_PRECONDITION", str(e)) from e
    finally:
        _being_grown.discard(stack)
