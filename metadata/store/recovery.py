"""Opens a store: reads the manifest and the tables, and replays the log.

An empty directory is a new store. A missing or unreadable manifest beside data, or damage to
acknowledged records, raises `Corrupt`. A damaged or missing table does not stop the store; only
reads of its keys fail.
"""

from contextlib import suppress
from dataclasses import dataclass

from dfs.env import Disk
from dfs.errors import LOST_DISK, Corrupt
from dfs.metadata.store import manifest as manifests
from dfs.metadata.store import wal
from dfs.metadata.store.manifest import Manifest
from dfs.metadata.store.memtable import Memtable
from dfs.metadata.store.options import LsmOptions
from dfs.metadata.store.tables.sorted_run import SortedRun
from dfs.metadata.store.tables.table import SSTable, open_table


@dataclass(slots=True)
class Loaded:
    """A store as found on disk."""

    manifest: Manifest
    memtables: list[Memtable]  # newest first; at least one
    runs: list[SortedRun]  # newest first
    segment: int  # number of the last log segment
    position: int  # log position of its end
    cut: int  # bytes of unacknowledged records dropped at the end of the log
    missing: list[tuple[str, str]]  # tables that cannot be opened, and why


def table_number(name: str) -> int:
    """Number of a table, from its file name `NUMBER-RANDOM.sst`."""
    return int(name.partition("-")[0])


def load(disk: Disk, prefix: str, options: LsmOptions) -> Loaded:
    """Read everything, clean up after interrupted jobs; raises `Corrupt`."""
    disk.mkdir(prefix)
    manifest = manifests.read(disk, prefix)
    if manifest is None:
        manifest = Manifest(1, 1, 0, (), ())
        manifests.write(disk, prefix, manifest)
    missing: list[tuple[str, str]] = []
    runs = []
    for run in manifest.runs:
        tables: list[SSTable] = []
        lost = run.lost
        for meta in run.tables:
            try:
                table = open_table(disk, prefix, meta, table_number(meta.name))
                # The first byte of a key is its kind. A table with several kinds stores statistics
                # for each, which `learn` loads.
                if meta.first[:1] != meta.last[:1]:
                    with suppress(Corrupt):  # The table is usable without the statistics.
                        table.learn()
                tables.append(table)
            except Corrupt as e:
                missing.append((meta.name, str(e)))
                lost = (*lost, (meta.first, meta.last + b"\0", meta.name))
        runs.append(SortedRun(run.level, tables, lost))

    first = manifest.first_segment
    if disk.exists(manifests.made(prefix)) and not [
        n for n in wal.numbers(disk, prefix) if n >= first
    ]:
        raise Corrupt(
            f"{disk.path(prefix)} has lost its log from segment {first} on; restore it or"
            f" {LOST_DISK}"
        )
    memtables = [Memtable([])]
    base = manifest.first_base
    last = wal.Recovered(first - 1, base, base, [], "", 0)
    for last in wal.replay(disk, prefix, first, base):
        if memtables[0].bytes >= options.memtable_bytes:
            memtables.insert(0, Memtable([]))
        memtables[0].segments.append(last.number)
        for batch in last.batches:
            memtables[0].apply(batch)
        memtables[0].end = last.end
    # Only the log shows that the manifest is current. A stale one lacks the newest tables.
    _clean(disk, prefix, manifest)
    kept = set(disk.listdir(prefix))  # The operator ends a report by deleting the table.
    reported = tuple(name for name in manifest.quarantined if kept & {name, f"{name}.bad"})
    manifest = manifest._replace(quarantined=reported)
    cut = wal.cut(disk, prefix, first, last)
    return Loaded(manifest, memtables, runs, last.number, last.end, cut, missing)


def _clean(disk: Disk, prefix: str, manifest: Manifest) -> None:
    """Remove the files that the manifest does not list. Keep quarantined tables for inspection."""
    live = {meta.name for run in manifest.runs for meta in run.tables}
    replaced = [
        wal.segment_name(prefix, n) for n in wal.numbers(disk, prefix) if n < manifest.first_segment
    ]
    for name in disk.listdir(prefix):
        path = f"{prefix}/{name}"
        if name.endswith(".tmp"):
            disk.unlink(path)
        elif name.endswith(".sst") and name not in live:
            if name in manifest.quarantined:
                disk.rename(path, f"{path}.bad")
            elif table_number(name) >= manifest.next_table:  # of an interrupted job
                disk.unlink(path)
            else:
                replaced.append(path)
    if replaced:
        # This manifest may not be durable yet, and the previous one still needs these files.
        manifests.write(disk, prefix, manifest)
    for path in replaced:
        disk.unlink(path)
