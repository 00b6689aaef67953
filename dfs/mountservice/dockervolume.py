"""The options of `docker volume create -d dfs`, and creating such volumes."""

import hashlib
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from dfs.errors import AlreadyExists, Forbidden, InvalidArgument, VolumeNotFound
from dfs.mounts.fstab import NEGATIVES, check_conflicts, program_arguments
from dfs.mountservice.mount import MountRequest
from dfs.volume.block import BLOCK, fs_type_of
from dfs.volume.parameters import PARAMETERS, parse_params

MAX_NAME_LENGTH = 63  # of a dfs volume; Docker's anonymous volumes have names of 64 characters
MODES = ("shared", "exclusive", "read-only")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")  # Docker's rule for names
_FLAG = {"": True, "true": True, "false": False}


class DockerVolumeSpec(NamedTuple):
    """The parsed options of a Docker volume."""

    volume: str  # NAME or NAME:/FOLDER in the cluster
    params: dict[str, object]  # used if the volume must be created
    mode: str  # one of `MODES`
    options: tuple[str, ...]  # of the mount, as in /etc/fstab
    cluster: str | None  # a cluster file to use instead of the service's

    @property
    def name(self) -> str:
        """The name of the volume in the cluster, without the folder."""
        return self.volume.partition(":")[0]

    def check(self) -> None:
        """Raise `InvalidArgument` for a volume that could be created but never mounted."""
        check_conflicts([*self.options, *({self.mode} - {"shared"})])
        if BLOCK in self.params:
            self.mount("/")  # A request checks the mode and the options of a block volume.

    def mount(self, target: str) -> MountRequest:
        """Return the request that mounts this volume at `target`."""
        return MountRequest(
            self.volume,
            target,
            exclusive=self.mode == "exclusive",
            read_only=self.mode == "read-only",
            options=self.options,
            cluster=self.cluster,
            block=fs_type_of(self.params),
        )


def parse(name: str, options: Mapping[str, str]) -> DockerVolumeSpec:
    """Parse a volume's name and options; raises `InvalidArgument`."""
    if not _NAME.fullmatch(name):
        raise InvalidArgument(f"{name!r} is not a valid volume name")
    left = dict(options)
    usual = name
    if len(name) > MAX_NAME_LENGTH:
        usual = f"docker-{hashlib.sha256(name.encode()).hexdigest()[:32]}"
    volume = left.pop("volume", usual)
    mode = left.pop("mode", "exclusive" if BLOCK in options else "shared")
    if mode not in MODES:
        raise InvalidArgument(f"unknown mode {mode!r}; the modes are {', '.join(MODES)}")
    settings = [row.docker for row in PARAMETERS.values() if row.docker]
    given = parse_params({option: left.pop(option, None) for option in settings})
    params = {key: value for key, value in given.items() if value}
    cluster = left.pop("cluster", None)
    # A flag is written as `-o noexec` or `-o noexec=true`.
    mounted = [key if _FLAG.get(value, False) else f"{key}={value}" for key, value in left.items()]
    mount_options = tuple(one for one in mounted if not one.endswith("=false"))
    mount_options += tuple(off for name, off in NEGATIVES.items() if left.get(name) == "false")
    try:
        program_arguments(mount_options)
    except InvalidArgument as e:
        own = ", ".join([*settings, "mode", "volume", "cluster"])
        raise InvalidArgument(f"{e}; the Docker options are {own}") from None
    return DockerVolumeSpec(volume, params, mode, mount_options, cluster)


async def create(file: Path, wanted: DockerVolumeSpec) -> None:
    """Create the volume unless it exists.

    An existing volume is used unchanged.  Raises `AlreadyExists` if its limits differ from the
    requested ones, and `VolumeNotFound` if the request names a folder of a missing volume, or a
    missing block volume without a size.
    """
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume, registry
    from dfs.client.registry import prepare_params

    name, colon, _ = wanted.volume.partition(":")
    fs_type = fs_type_of(wanted.params)
    lacks_size = bool(fs_type) and "quota_bytes" not in wanted.params
    settings = {key: v for key, v in wanted.params.items() if not (lacks_size and key == BLOCK)}
    async with reached(file) as cluster:
        params = {} if colon else await prepare_params(cluster, settings)
        try:
            if not (colon or lacks_size):
                async with registry(cluster) as volumes:
                    await volumes.create_prepared(name, params)
                return
        except AlreadyExists, Forbidden:
            pass  # a user who may not create volumes may still have a grant for this one
        try:
            info, _ = await find_volume(cluster, name)
        except VolumeNotFound as e:
            if not lacks_size:
                raise
            raise VolumeNotFound(f"the new block volume {name} needs `-o size=SIZE`") from e
        if info.params and (actual := fs_type_of(info.params)) != fs_type:
            advice = f"pass `-o block={actual}`" if actual else "omit the option `block`"
            raise AlreadyExists(f"volume {name} already exists with another type: {advice}")
        other = [key for key, value in params.items() if info.params.get(key) != value]
        other = [key if key in wanted.params else "erasure" for key in other]
        if other and info.params:
            raise AlreadyExists(
                f"volume {name} already exists with a different {', '.join(other)}: omit that"
                f" option, and change the setting with `dfs volume set {name}`"
            )
