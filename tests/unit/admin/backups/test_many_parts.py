"""The memory for checking and expiring a backup does not depend on its number of parts."""

import tracemalloc
from random import Random

import pytest

from dfs.admin.backups.catalog import BackupCatalog, CatalogWriter, PartRun, StoredBackup
from dfs.admin.backups.contents import SILENT, BackupReader, missing_data
from dfs.client.backup import stores


@pytest.mark.realtime
async def test_parts_are_checked_and_deleted_page_by_page(tmp_path, monkeypatch):
    monkeypatch.setattr(stores, "PAGE", 50)
    store = stores.DirectoryStore(tmp_path)
    writer = await CatalogWriter.begin(store, Random(1))
    runs = PartRun("0000000000-00000000", 500), PartRun(writer.generation, 1000)
    backup = StoredBackup(writer.generation, "b", 0, "00", parts=runs)
    (folder := tmp_path / backup.folder).mkdir(parents=True)
    for name in (*backup.part_names(), backup.part_name(501, runs[0].generation)):
        (folder / name).touch()
    tracemalloc.start()
    try:
        BackupReader(store, backup, SILENT)
        assert await missing_data(store, backup) == ""
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()
    (lost := folder / backup.name_of_part(501)).unlink()
    assert await missing_data(store, backup) == f"{lost} is missing"
    await writer.commit_and_sweep(BackupCatalog("c", "v", "v", pending=backup))
    assert len([*folder.iterdir()]) == 1499
    await writer.commit_and_sweep(BackupCatalog("c", "v", "v"))
    assert not folder.exists()
