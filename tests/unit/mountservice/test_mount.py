"""The messages between the mount service and its clients."""

import json

import pytest

from dfs.errors import InvalidArgument
from dfs.mountservice.mount import MountRequest, MountStatus

BLOCK = {"volume": "db", "target": "/mnt", "exclusive": True, "block": "ext4"}
SECRET = b"-----BEGIN PRIVATE KEY-----\nabc\n"


def test_a_mount_survives_encoding_and_decoding():
    mount = MountRequest(
        "photos:/a b", "/mnt/é", exclusive=True, options=["noexec"], credential=SECRET, group=7
    )
    assert MountRequest.from_json(json.loads(json.dumps(mount.to_json()))) == mount
    assert MountRequest("photos", "/mnt").to_json() == {"volume": "photos", "target": "/mnt"}


def test_group_zero_is_a_group():
    mount = MountRequest("photos", "/mnt", group=0)
    assert MountRequest.from_json(mount.to_json()).group == 0
    assert "group=0" in repr(mount)


def test_a_credential_is_in_no_log():
    assert "PRIVATE" not in repr(MountRequest("photos", "/mnt", credential=SECRET))


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"volume": "photos"}, "target"),
        ({"volume": "", "target": "/mnt"}, "needs a volume"),
        ({"volume": "photos", "target": "mnt"}, "absolute"),
        ({"volume": "photos", "target": "/mnt/../etc"}, "absolute"),
        ({"volume": "photos", "target": "/mnt", "exclusive": 1}, "must be a bool"),
        ({"volume": "photos", "target": "/mnt", "group": True}, "must be a int"),
        ({"volume": "photos", "target": "/mnt", "group": -1}, "not a valid group ID"),
        ({"volume": "photos", "target": "/mnt", "options": [1]}, "each of the options"),
        ({"volume": "photos", "target": "/mnt", "colour": "red"}, "no field 'colour'"),
        ({"volume": "photos", "target": "/mnt", "exclusive": True, "read_only": True}, "cannot be"),
        ({"volume": "db", "target": "/mnt", "block": "ext4"}, "cannot be shared"),
        ({**BLOCK, "block": "vfat"}, "not one of ext4"),
        ({**BLOCK, "group": 7}, "gid=7 does not work"),
        ({**BLOCK, "volume": "db:/data"}, "VOLUME:/PATH does not work"),
        ([], "JSON object"),
    ],
)
def test_an_invalid_mount_description_is_refused(value, expected):
    with pytest.raises(InvalidArgument, match=expected):
        MountRequest.from_json(value)


def test_unknown_fields_from_newer_services_are_ignored():
    mounted = MountStatus("photos", "/mnt", ("ro",), "gone", 1.5)
    assert MountStatus.from_json({**mounted.to_json(), "colour": "red"}) == mounted
    assert not mounted.healthy
