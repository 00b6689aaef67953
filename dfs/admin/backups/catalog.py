"""The catalog, which lists the backups of one policy, and the protocol that updates it.

A writer's *generation* is a number that exceeds all earlier ones, with a random suffix. The name of
every object contains the generation that wrote it, so no object is ever overwritten:

    catalog/GENERATION.claim               an empty generation marker; fences all lower generations
    catalog/GENERATION.STEP.{a,b}.json     two copies of a `BackupCatalog`; the highest name counts
    data/ID/NUMBER.GENERATION.dfs[.age]    a part of a `dfs send` stream
    data/ID/NUMBER.GENERATION.spare        a second copy of its metadata; see `spares.py`
    data/ID/ID.damaged                     empty; the last check could not verify this backup
    volumes/NAME.ID/                       of a cluster policy: the same layout for each volume

The ID of a backup is the generation that began it. README.md explains why the protocol is safe.

A backup is stored as numbered objects, its *parts*. It is *pending* until all are stored and
verified, and *partial* if it lacks data that the cluster could not read. A *sweep* deletes the data
that the catalog does not list. A *rebuilt* catalog replaces a lost one (`rebuilding.py`).
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random

from dfs.admin.backups import documents
from dfs.client.backup.stores import ObjectStore
from dfs.client.snapshots import check_snapshot_name
from dfs.errors import (
    Corrupt,
    DfsError,
    InUse,
    InvalidArgument,
    NotFound,
    StoreFailed,
    WrongVersion,
)

CATALOG, DATA = "catalog", "data"
GENERATION = re.compile(r"\d{10}-[0-9a-f]{8}")
VOLUME_FOLDER = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}\.[0-9a-f]{32}")
MAX_PARTS = 10**7
MAX_LOST = 1000  # extents that a partial backup lists; one more entry stands for the rest
UNKNOWN_ROOT = "00"  # of a backup in a rebuilt catalog
SPARE = ".spare"
LOST_NODE = "tree"
PARTIAL = "its backup is partial"  # begins the error of such an `IncludedVolume`
_COPY = re.compile(rf"({GENERATION.pattern}\.\d{{8}})\.[ab]\.json")


class RunnerSuperseded(InUse):
    """Another runner has begun a newer generation, so this one must stop."""


class CatalogDamaged(Corrupt):
    """The store has returned all copies of the catalog, and none is intact."""


@dataclass(frozen=True, slots=True)
class PartRun:
    """Consecutive parts that one generation wrote."""

    generation: str
    count: int


@dataclass(frozen=True, slots=True)
class IncludedVolume:
    """A volume in a backup of the cluster."""

    name: str
    volume_id: str
    backup: str = ""  # the ID of a backup in the volume's folder
    error: str = ""  # why that backup is partial or an older one, or why there is none

    def __post_init__(self) -> None:
        if not VOLUME_FOLDER.fullmatch(self.folder):
            raise InvalidArgument(f"{self.folder!r} is not the name and the ID of a volume")

    @property
    def is_partial(self) -> bool:
        """Whether its backup is current, but lacks files."""
        return self.error.startswith(PARTIAL)

    @property
    def folder(self) -> str:
        """The name of the volume's folder."""
        return f"{self.name}.{self.volume_id}"


@dataclass(frozen=True, slots=True)
class StoredBackup:
    """A backup, or the beginning of one. That of a cluster has records instead of a snapshot."""

    id: str
    name: str  # of the snapshot that it contains
    time: int  # ns, of the snapshot
    root: str  # hex, of the snapshot's tree
    base: str = ""  # the ID of the backup that it continues; "" for a full backup
    recipients: tuple[str, ...] = ()  # the age public keys for which the parts are encrypted
    parts: tuple[PartRun, ...] = ()
    items: int = 0  # of the tree, in these parts
    size: int = 0  # stored bytes
    # The checksum is "" in a rebuilt catalog.
    checksum: str = ""  # BLAKE3 of the hex checksum of the earlier parts, and then the last part
    volumes: tuple[IncludedVolume, ...] = ()  # of a backup of the cluster
    # "KEY:CHUNK" in hex for each extent whose chunk the chain lacks, and "GROUP:tree" for each lost
    # tree node. GROUP begins the node's last key, whose rest can have a name.
    lost: tuple[str, ...] = ()
    paged: bool = False  # whether it may contain paged chunks

    def __post_init__(self) -> None:
        check_snapshot_name(self.name)
        if not (
            all(map(GENERATION.fullmatch, (self.id, *(run.generation for run in self.parts))))
            and all(run.count > 0 for run in self.parts)
            and self.part_count <= MAX_PARTS
        ):
            raise InvalidArgument(f"backup {self.name} has an invalid list of parts")

    @property
    def whole_cluster(self) -> bool:
        """Whether this is a backup of a cluster."""
        return not self.root

    @property
    def lacks_items(self) -> bool:
        """Whether the chain has skipped lost nodes of the tree."""
        return any(each.endswith(LOST_NODE) for each in self.lost)

    @property
    def failed_volumes(self) -> list[IncludedVolume]:
        """The volumes whose current state a backup of the cluster lacks."""
        return [volume for volume in self.volumes if volume.error]

    @property
    def folder(self) -> str:
        """The folder of the parts."""
        return f"{DATA}/{self.id}"

    @property
    def damage_marker(self) -> str:
        """The name of the object in the folder that records a failed check."""
        return f"{self.id}.damaged"

    @property
    def part_count(self) -> int:
        """The number of parts."""
        return sum(run.count for run in self.parts)

    def part_name(self, number: int, generation: str) -> str:
        """Return the name of a part within the folder."""
        return f"{number:08}.{generation}.dfs{'.age' if self.recipients else ''}"

    def part_names(self) -> list[str]:
        """Return the names of all parts, in order."""
        return [*map(self.name_of_part, range(1, self.part_count + 1))]

    def name_of_part(self, number: int) -> str:
        """Return the name of a stored part, or "" if there is none. The first has the number 1."""
        left = number
        for run in self.parts:
            if 0 < left <= run.count:
                return self.part_name(number, run.generation)
            left -= run.count
        return ""

    def name_of_spare(self, number: int) -> str:
        """Return the name of the spare of a stored part."""
        return self.name_of_part(number).partition(".dfs")[0] + SPARE

    def has_object(self, name: str) -> bool:
        """Whether this is the name of one of its parts or spares, or of its damage marker."""
        if name.endswith(SPARE):
            return name[:8].isdecimal() and name == self.name_of_spare(int(name[:8]))
        return name == self.damage_marker or bool(self.number_of_part(name))

    def number_of_part(self, name: str) -> int:
        """Return the number of the part with this name, or 0 if there is none."""
        number = int(name[:8]) if name[:8].isdecimal() else 0
        return number if self.name_of_part(number) == name else 0


Chain = tuple[StoredBackup, ...]  # a full backup, then increments that each need the one before


@dataclass(frozen=True, slots=True)
class BackupCatalog:
    """The backups of a policy. Only the cluster and the volume with these IDs may add to them."""

    cluster_id: str
    volume_id: str
    volume: str
    chains: tuple[Chain, ...] = ()  # in the order of creation, whatever the clocks said
    pending: StoredBackup | None = None  # incomplete

    def __post_init__(self) -> None:
        for chain in self.chains:
            if [backup.base for backup in chain] != ["", *(backup.id for backup in chain[:-1])]:
                raise InvalidArgument("an incremental backup does not follow its base")

    @property
    def whole_cluster(self) -> bool:
        """Whether the catalog belongs to a cluster policy."""
        return self.volume == documents.ALL_VOLUMES

    @property
    def backups(self) -> list[StoredBackup]:
        """The complete backups, oldest first."""
        return [backup for chain in self.chains for backup in chain]


def generation_of(name: str) -> str:
    """Return the generation in the name of an object or folder, or "" for a foreign name."""
    return match[0] if (match := GENERATION.search(name)) else ""


async def find_catalog(store: ObjectStore) -> BackupCatalog | None:
    """Read the current catalog, if there is one. Raises `Corrupt` or `WrongVersion`."""
    tried: list[str] = []
    problems: list[DfsError] = []
    # A writer may replace the catalog between the listing and the read.
    while (copies := await _newest_copies(store)) != tried:
        tried = copies
        problems = []
        for name in copies:
            try:
                data = await store.get(name)
                return documents.decode(CATALOG, BackupCatalog, data, f"{store.location}/{name}")
            except (Corrupt, NotFound, StoreFailed, WrongVersion) as e:
                problems.append(e)
    # An unknown version in only one copy may be damage rather than a newer format.
    if problems and all(isinstance(e, WrongVersion) for e in problems):
        raise problems[0]
    if problems:  # An older catalog would not do, because the sweep would delete newer backups.
        error = Corrupt if any(isinstance(e, StoreFailed) for e in problems) else CatalogDamaged
        raise error(f"no copy of the catalog is readable: {problems[0]}")
    return None


async def read_catalog(store: ObjectStore) -> BackupCatalog:
    """Read the current catalog. Raises `NotFound`, `Corrupt` or `WrongVersion`."""
    if (catalog := await find_catalog(store)) is None:
        raise NotFound(
            f"{store.location} has no backup catalog: check that its disk is mounted on this"
            " machine, and that the target does not include the policy's folder; `dfs backup list"
            " --from TARGET` shows the backups, and `dfs backup add --replace --to TARGET` prepares"
            " a new disk"
        )
    return catalog


async def _newest_copies(store: ObjectStore) -> list[str]:
    names = sorted((await store.list(CATALOG)).objects)
    copies = [match for name in names if (match := _COPY.fullmatch(name))]
    return [f"{CATALOG}/{copy[0]}" for copy in copies if copy[1] == copies[-1][1]]


class CatalogWriter:
    """One generation's right to change a catalog. The catalog must be read *after* `begin`.

    A new writer stores its marker and *then* reads the catalog. A committing writer stores its
    catalog and *then* lists the markers. Either the new writer sees that catalog, or the old writer
    sees the marker and stops. Every later catalog therefore descends from each successful commit.
    """

    def __init__(self, store: ObjectStore, generation: str) -> None:
        """Use `begin`."""
        self.store = store
        self.generation = generation
        self._step = 0

    @classmethod
    async def begin(cls, store: ObjectStore, random: Random) -> CatalogWriter:
        """Begin a generation, which fences all earlier writers."""
        # If the catalog is lost, the names of the data folders still contain generations.
        names = [*(await store.list(CATALOG)).objects] or (await store.list(DATA)).folders
        newest = max(map(generation_of, names), default="")
        generation = f"{int(newest.partition('-')[0] or 0) + 1:010}-{random.randbytes(4).hex()}"
        await store.put(f"{CATALOG}/{generation}.claim", b"")
        return cls(store, generation)

    async def commit(self, catalog: BackupCatalog) -> None:
        """Store the catalog that all later writers will build on. Raises `RunnerSuperseded`."""
        self._step += 1
        version = f"{self.generation}.{self._step:08}"
        data = documents.encode(CATALOG, catalog)
        for copy in "ab":
            await self.store.put(f"{CATALOG}/{version}.{copy}.json", data)
        names = [*filter(GENERATION.match, (await self.store.list(CATALOG)).objects)]
        self._check_newest(names)
        await self.store.delete(CATALOG, [name for name in names if name < version])

    async def commit_and_sweep(
        self, catalog: BackupCatalog, warn: Callable[[str], None] = lambda _: None
    ) -> None:
        """Commit a catalog, and then delete the data that it does not list.

        A folder that cannot be swept causes only a warning, and each later sweep tries it again.
        """
        await self.commit(catalog)
        listed = {backup.id: backup for backup in (*catalog.backups, catalog.pending) if backup}
        # Stray parts come from interrupted or superseded attempts, so skip the other backups.
        clean = {backup.id for backup in catalog.backups if len(backup.parts) == 1}
        for backup_id in (await self.store.list(DATA)).folders:
            if backup_id not in clean and self._may_delete(backup_id):
                folder = f"{DATA}/{backup_id}"
                sweep = partial(self._sweep, folder, listed.get(backup_id))
                try:
                    await self.store.scan(folder, sweep)
                except StoreFailed as e:
                    warn(f"expired data cannot be deleted: {e}")

    async def _sweep(self, folder: str, kept: StoredBackup | None, page: dict[str, int]) -> None:
        names = [*filter(self._may_delete, page)]
        if kept:
            names = [n for n in names if not kept.has_object(n)]
        await self.store.delete(folder, names)

    async def check_current(self) -> None:
        """Raise `RunnerSuperseded` if a later generation has begun."""
        self._check_newest([*filter(GENERATION.match, (await self.store.list(CATALOG)).objects)])

    def _check_newest(self, names: list[str]) -> None:
        if any(generation_of(name) > self.generation for name in names):
            raise RunnerSuperseded(f"another runner has taken over {self.store.location}")

    def _may_delete(self, name: str) -> bool:
        """A later generation may have begun since the commit, and its data is not garbage."""
        return "" < generation_of(name) <= self.generation
