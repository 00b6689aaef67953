"""The stored formats of cluster policies."""

from pathlib import Path

import pytest

from dfs.admin.backups import documents
from dfs.admin.backups.catalog import BackupCatalog, IncludedVolume, PartRun, StoredBackup
from dfs.admin.backups.cluster.records import ClusterRecord, decode_part, encode_part
from dfs.admin.backups.policies import BackupPolicy
from dfs.auth.access_keys import AccessKey
from dfs.auth.grants import Grants
from dfs.base.codec import pack
from dfs.cluster.settings import ClusterSettings
from dfs.errors import Corrupt, InvalidArgument, WrongVersion

GOLDEN = Path(__file__).parents[3] / "data/backups-v2"
ID, ORIGIN, VOLUME = "0000000002-0a0b0c0d", b"o" * 16, b"v" * 16
INCLUDED = IncludedVolume("photos", VOLUME.hex(), ID), IncludedVolume("new", "ab" * 16, "", "full")
BACKUP = StoredBackup(ID, "all-1", 5, "", parts=(PartRun(ID, 1),), volumes=INCLUDED)
DOCUMENTS = {
    "policy": BackupPolicy("all", "*", ORIGIN.hex(), 1, 2, 3600, 9, "/mnt/backup"),
    "catalog": BackupCatalog("cd" * 16, ORIGIN.hex(), "*", ((BACKUP,),)),
}
POSITION = (ID, 1, True)
RECORDS = [
    ClusterRecord("origin", ORIGIN, ()),
    ClusterRecord("volume", VOLUME, (b"photos", pack({"csi": {"claim": "shop/data"}}))),
    ClusterRecord("data", b"cart\xff", (b"milk", b"")),
    ClusterRecord("settings", b"", (ClusterSettings(60.0).encode(),)),
    ClusterRecord("policy", b"all", (documents.encode("policy", DOCUMENTS["policy"]),)),
    ClusterRecord("user", b"alice", (Grants(b"id", volumes={VOLUME: ("photos", True)}).encode(),)),
    ClusterRecord("access-key", b"KEY", (AccessKey("KEY", "dummy", "alice", b"id", 3).encode(),)),
]


@pytest.mark.parametrize("kind", DOCUMENTS)
def test_documents_match_their_golden_files(kind):
    value, data = DOCUMENTS[kind], (GOLDEN / f"{kind}.json").read_bytes()
    assert documents.encode(kind, value) == data
    assert documents.decode(kind, type(value), data, "it") == value
    with pytest.raises(WrongVersion):
        documents.decode(kind, type(value), data.replace(b'"version": 2', b'"version": 3'), "it")
    with pytest.raises(Corrupt):
        documents.decode(kind, type(value), data.replace(b"*", b"+"), "it")


def test_records_match_their_golden_file_and_any_damage_is_detected():
    data = (GOLDEN / "records.dfs").read_bytes()
    assert encode_part(POSITION, RECORDS) == data
    assert decode_part(POSITION, data, "it") == RECORDS
    for at in range(len(data)):
        with pytest.raises(Corrupt):
            decode_part(POSITION, data[:at], "it")
        with pytest.raises(WrongVersion if at == 7 else Corrupt):
            decode_part(POSITION, data[:at] + bytes([data[at] ^ 2]) + data[at + 1 :], "it")
    for elsewhere in (("other", 1, True), (ID, 2, True), (ID, 1, False)):
        with pytest.raises(Corrupt):
            decode_part(elsewhere, data, "it")


def test_a_catalog_cannot_name_a_folder_outside_the_policy():
    with pytest.raises(InvalidArgument):
        IncludedVolume("../other", VOLUME.hex())
