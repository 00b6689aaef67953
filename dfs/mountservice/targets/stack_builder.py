"""Looks up a block volume, and builds its stack in a child process of the service.

Building accesses the image mount, and cannot be interrupted during an outage. It has no timeout,
because the check of a large file system would otherwise never finish. A caller that has given up
finds the stack with a later request.

Many children run at once, outside the memory budget, so they import only what they need.
"""

import json
import logging
import subprocess
import sys
from pathlib import Path

from dfs.block.building import BlockVolumeSpec, TargetOptions, build, locked_target
from dfs.errors import DeadlineExceeded, DfsError, InvalidArgument, from_wire


async def look_up(cluster_file: Path, name: str, fs_type: str, timeout: float) -> BlockVolumeSpec:
    """Return the volume, and raise `InvalidArgument` unless it is a block volume of this type."""
    import trio  # The child needs none of these, and most services never need the client.

    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume
    from dfs.client.volumes.block_access import read_block_settings

    with trio.move_on_after(timeout) as limit:
        async with reached(cluster_file, name="dfs mount-service") as cluster:
            info, _ = await find_volume(cluster, name)
            actual, size = await read_block_settings(cluster, info, timeout)
    if limit.cancelled_caught:
        raise DeadlineExceeded(f"the cluster has not described volume {name}: see `dfs health`")
    if actual != fs_type:
        what = f"a block volume of type {actual}" if actual else "not a block volume"
        raise InvalidArgument(f"volume {name} is {what}, so it cannot be mounted as {fs_type}")
    return BlockVolumeSpec(name, fs_type, size)


def build_in_child(
    volume: BlockVolumeSpec, image_mount: Path, target: Path, options: TargetOptions
) -> None:
    """Run `dfs.block.building.build`, and raise its error."""
    from dfs.admin.mounting.mounts import parse_failure

    settings = json.dumps(volume._asdict()), json.dumps(options._asdict())
    child = subprocess.run(  # noqa: S603 - our own interpreter and module
        [sys.executable, "-P", "-m", __name__, *settings, image_mount, target],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        check=False,
    )
    if failure := parse_failure(child.stdout.decode(errors="replace")):
        code, reason = failure
        raise from_wire(code, reason, ())
    if child.returncode:
        raise DfsError(
            f"mounting block volume {volume.name} on {target} ended with status"
            f" {child.returncode}: see the log of the mount service"
        )


def main(volume: str, options: str, image_mount: str, target: str) -> int:
    """Build the stack, and print an error in the form that `parse_failure` reads."""
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
    try:
        # The child of a killed service may still run, and two must never attach the same image.
        with locked_target(Path(target)):
            build(
                BlockVolumeSpec(**json.loads(volume)),
                Path(image_mount),
                Path(target),
                TargetOptions(**json.loads(options)),
            )
    except DfsError as e:
        sys.stdout.buffer.write(f"error {e.code}: {e}".encode(errors="replace"))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
