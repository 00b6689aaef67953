"""Stored documents, schedules, and the validation of what users type."""

from dataclasses import replace
from pathlib import Path

import pytest

from dfs.admin.backups import documents, spares
from dfs.admin.backups.age import AgeIdentities, normalize_recipients
from dfs.admin.backups.catalog import BackupCatalog, PartRun, StoredBackup, read_catalog
from dfs.admin.backups.inspection import check_backups, select_chain
from dfs.admin.backups.policies import SECOND, BackupPolicy, RunRecord
from dfs.admin.backups.targets import normalize_target, open_store
from dfs.errors import ConfigError, Corrupt, InvalidArgument, NotFound, WrongVersion

GOLDEN = Path(__file__).parents[3] / "data" / "backups-v1"
GOLDEN_V3 = GOLDEN.with_name("backups-v3")
HOUR = 3600 * SECOND
POLICY = BackupPolicy("daily", "photos", "ab" * 16, 10 * HOUR, 2 * HOUR, 86400, 30, "s3://b/dfs")
RECORD = RunRecord(10 * HOUR, 10 * HOUR, 11 * HOUR)
ONE, TWO, THREE = (f"{number:010}-0123abcd" for number in (1, 2, 3))
FULL = StoredBackup(ONE, "first", HOUR, "01" * 32, "", (), (PartRun(ONE, 2),), 7, 900, "cd" * 32)
NEXT = replace(FULL, id=TWO, name="second", time=2 * HOUR, base=ONE)
CATALOG = BackupCatalog("ef" * 16, "ab" * 16, "photos", ((FULL, NEXT),), replace(FULL, id=THREE))
DOCUMENTS = {"policy": POLICY, "run": RECORD, "catalog": CATALOG}


@pytest.mark.parametrize("kind", DOCUMENTS)
def test_documents_match_their_golden_files(kind):
    value, data = DOCUMENTS[kind], (GOLDEN / f"{kind}.json").read_bytes()
    assert documents.encode(kind, value) == data
    assert documents.decode(kind, type(value), data, "it") == value
    with pytest.raises(WrongVersion, match="upgrade dfs"):
        documents.decode(kind, type(value), data.replace(b'"version": 1', b'"version": 2'), "it")
    for damaged in (b"", b"[]", b"\xff", data[:-3], data.replace(b"3600", b"3601"), b"[" * 10**4):
        with pytest.raises(Corrupt, match="it is damaged"):
            documents.decode(kind, type(value), damaged, "it")


@pytest.mark.realtime
async def test_the_golden_target_is_readable():
    store = open_store(str(GOLDEN), "photos")
    keys = AgeIdentities([GOLDEN / "test-identity.txt"])
    verdicts = await check_backups(store, (await read_catalog(store)).chains, keys)
    found = [(bool(backup.base), bool(backup.recipients), problem) for backup, problem in verdicts]
    assert found == [(False, False, ""), (True, False, ""), (False, True, "")]


def test_a_catalog_with_paged_chunks_has_version_4():
    catalog = replace(CATALOG, pending=replace(CATALOG.pending, paged=True))
    data = (GOLDEN.with_name("backups-v4") / "catalog.json").read_bytes()
    assert b'"version": 4' in data
    assert documents.encode("catalog", catalog) == data
    assert documents.decode("catalog", BackupCatalog, data, "it") == catalog


def test_a_catalog_with_a_partial_backup_has_version_3():
    catalog = replace(CATALOG, chains=((FULL, replace(NEXT, lost=("0102:0304",))),))
    data = (GOLDEN_V3 / "catalog.json").read_bytes()
    assert b'"version": 3' in data
    assert documents.encode("catalog", catalog) == data
    assert documents.decode("catalog", BackupCatalog, data, "it") == catalog


@pytest.mark.realtime
async def test_the_golden_spare_has_the_items_of_its_part():
    part = min(GOLDEN.rglob("*.dfs")).read_bytes()
    content = await spares.unseal((GOLDEN_V3 / "first.spare").read_bytes(), None, "it")
    assert content == spares.of_stream(part)
    assert spares.read_items(content, part).changes


def test_a_catalog_cannot_name_other_folders_or_a_broken_chain():
    with pytest.raises(InvalidArgument):
        replace(FULL, id="../other")
    for chain in ((), (NEXT,), (NEXT, FULL)):
        with pytest.raises(InvalidArgument):
            replace(CATALOG, chains=(chain,))


def test_a_backup_is_selected_by_name_or_time():
    for at in (None, "second", "now", "@7200"):
        assert select_chain(CATALOG, at, 3 * HOUR) == (FULL, NEXT)
    for at in ("first", "90 minutes ago"):
        assert select_chain(CATALOG, at, 3 * HOUR) == (FULL,)
    for at in ("", "third", "@10"):
        with pytest.raises(NotFound, match="no backup matches"):
            select_chain(CATALOG, at, 3 * HOUR)


def test_the_schedule_does_not_drift_and_survives_clock_jumps():
    assert POLICY.is_due(RunRecord(), 0)
    assert POLICY.late_at(RunRecord(attempted=1)) == 22 * HOUR
    assert POLICY.late_at(RunRecord()) == 10 * HOUR + HOUR // 4  # Nothing runs it.
    assert (POLICY.due_at(RECORD), POLICY.late_at(RECORD)) == (26 * HOUR, 38 * HOUR)
    assert [POLICY.is_due(RECORD, hour * HOUR) for hour in (1, 25, 26)] == [False, False, True]
    assert POLICY.is_due(replace(RECORD, error="full"), 12 * HOUR)
    future = RunRecord(*[2403 * HOUR] * 3)
    assert POLICY.due_at(future) == 2426 * HOUR  # Missed periods are not made up.
    assert POLICY.is_due(future, 12 * HOUR)


@pytest.mark.parametrize(
    "change",
    [{"name": "a/b"}, {"keep": 0}, {"full_every": -1}, {"target": "", "recipients": ("age1",)}],
)
def test_invalid_policies_are_refused(change):
    with pytest.raises(InvalidArgument):
        replace(POLICY, **change)


def test_targets_are_normalized_and_secrets_are_not_repeated(tmp_path):
    assert normalize_target("s3://bucket/a/b/") == "s3://bucket/a/b"
    assert normalize_target("here/") == str(Path.cwd() / "here")
    for text in ("", "s3://", "s3:/b", "gs://b", "s3://b/../a", "s3://k:hush@b", "s3://b?k=hush"):
        with pytest.raises(InvalidArgument, match=r"^(?!.*hush)"):
            normalize_target(text)
    with pytest.raises(InvalidArgument, match=r"^(?!.*hush)"):
        normalize_recipients(["AGE-SECRET-KEY-hush"])
    for content in ("", "hush"):
        (tmp_path / "key").write_text(content)
        with pytest.raises(ConfigError, match=r"^(?!.*hush)"):
            AgeIdentities([tmp_path / "key"])
