"""The layout of a node's data directories, and the `MARKER` file that identifies their owner.

A daemon refuses to start if the marker is missing or belongs to another node. An unmounted or wrong
disk would otherwise look like an empty node, and an empty node that votes can lose acknowledged
data.
"""

import json
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from dfs.cluster.forks import GUIDE
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, ClusterNode
from dfs.disk.real import RealDisk
from dfs.env import Disk
from dfs.errors import ConfigError, DfsError, WrongVersion
from dfs.system import inputs
from dfs.system.vfs import pathcheck

MARKER = "MARKER"
RECOVERED_MAP = "recovered-map"  # left by `dfs cluster recover`, until the daemon has adopted it
AMNESIA = (
    "A node that has served must not start with an empty directory, because it would vote without"
    " its earlier Paxos promises: mount its disk, or replace it with `dfs cluster node replace`"
    " while a majority of the nodes is running. If most nodes are lost, run `dfs cluster recover`"
    f" on a surviving node ({GUIDE}). Use `dfs node format` only for a node that has never served"
)
_EMPTY_CHUNKSERVER = (
    "If the disk is lost, the chunkserver can start empty and fetch its replicas again: follow"
    ' "Replacing a failed disk" in docs/disks.md'
)
FORMAT = 1
PAGED_FORMAT = 2  # of a chunkserver that may have paged chunks
DIRECTORIES = {METADATA: "metadata", CHUNK: "chunks"}  # role -> name in a node's directory
# Names that do not count as data: the file system's own, and those of an interrupted format.
_NO_DATA = {"lost+found", "map", *(f"{name}.tmp" for name in ("map", MARKER))}
PROGRAMS = {METADATA: "metadata", CHUNK: "chunkserver"}  # role -> `python -m` name


@dataclass(frozen=True, slots=True)
class DirectoryMarker:
    """The cluster, node and role to which a data directory belongs."""

    cluster_id: str  # hex
    node_id: str  # hex
    number: int
    role: str
    format: int = field(default=FORMAT, compare=False)

    @classmethod
    def of(cls, cluster_id: bytes, node: ClusterNode, role: str) -> DirectoryMarker:
        """The marker that `node` must find in its directory for `role`."""
        return cls(cluster_id.hex(), node.node_id.hex(), node.number, role)


def read_marker(directory: Path, role: str) -> DirectoryMarker:
    """The marker of a directory that must be one of `role`; raises `ConfigError`."""
    path = directory / MARKER
    try:
        text = inputs.read_file(path, inputs.CONFIGURATION)
    except FileNotFoundError:
        raise ConfigError(
            f"{directory} is not a dfs data directory (no {MARKER} file): is its disk mounted?"
            f" {AMNESIA if role == METADATA else _EMPTY_CHUNKSERVER}"
        ) from None
    except OSError as e:
        raise ConfigError(f"cannot read {path}: {e.strerror}") from e
    try:
        marker = DirectoryMarker(**json.loads(text))
    except (ValueError, TypeError, RecursionError) as e:
        raise ConfigError(f"{path} is damaged ({e}): restore it, do not format over data") from e
    if marker.format not in (FORMAT, PAGED_FORMAT):
        raise ConfigError(
            f"{directory} has format {marker.format}, but this program reads formats up to"
            f" {PAGED_FORMAT}: upgrade dfs"
        )
    if marker.role != role:
        raise ConfigError(f"{directory} is a data directory for {marker.role}, not for {role}")
    return marker


def read_map(path: Path) -> ClusterMap:
    """The cluster map in a file; raises `ConfigError` naming it, `FileNotFoundError`."""
    try:
        content = inputs.read_file(path, inputs.CLUSTER_MAP)
    except FileNotFoundError:
        raise
    except OSError as e:
        raise ConfigError(f"cannot read the cluster map {path}: {e.strerror}") from e
    try:
        return ClusterMap.decode(content)
    except WrongVersion as e:
        raise ConfigError(f"cannot read the cluster map {path}: {e}") from e
    except DfsError as e:
        raise ConfigError(
            f"the cluster map {path} is damaged ({e}): copy it from another node"
        ) from e


def format_directory(directory: Path, marker: DirectoryMarker, first_map: bytes = b"") -> bool:
    """Create a data directory; return False if it already exists with the same marker.

    The marker is written last, so an interrupted format can be repeated. Raises `ConfigError` if
    the directory belongs to another node, or has files but no marker.
    """
    if pathcheck.exists(directory / MARKER):
        found = read_marker(directory, marker.role)
        if found != marker:
            raise ConfigError(
                f"{directory} belongs to node {found.number} ({found.node_id}) of cluster "
                f"{found.cluster_id}, not to node {marker.number} of {marker.cluster_id}"
            )
        return False
    directory.mkdir(parents=True, exist_ok=True)
    if has_data(directory):
        raise ConfigError(f"{directory} is not empty and has no {MARKER} file: refusing to use it")
    directory.chmod(0o700)
    if first_map:
        RealDisk(directory).write_atomic("map", first_map)
    _write_marker(RealDisk(directory), marker)
    return True


def lock_out_older_releases(disk: Disk) -> None:
    """Durably make releases before 0.6 refuse a chunkserver's directory."""
    marker = read_marker(Path(disk.path()), CHUNK)
    if marker.format < PAGED_FORMAT:
        _write_marker(disk, replace(marker, format=PAGED_FORMAT))


def _write_marker(disk: Disk, marker: DirectoryMarker) -> None:
    disk.write_atomic(MARKER, json.dumps(asdict(marker), indent=1).encode() + b"\n")


def has_data(directory: Path) -> bool:
    """Whether a directory has more than a new file system or an interrupted format leaves."""
    return any(entry.name not in _NO_DATA for entry in directory.iterdir())
