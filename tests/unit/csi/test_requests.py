"""Validation of CSI requests, and the status codes of refusals."""

import pytest

from dfs.csi.protocol import CLASSES
from dfs.csi.refusal import Refused, as_refusal
from dfs.csi.requests import (
    RequestedSize,
    VolumeAccess,
    claim,
    needs_sharing,
    page,
    parameters,
    require_fields,
)
from dfs.errors import Busy, FsError, InUse, NoQuorum, VolumeNotFound

GIB = 1 << 30


def capability(mode="SINGLE_NODE_WRITER", **mount):
    return CLASSES["VolumeCapability"](mount=mount, access_mode={"mode": mode})


def refused(code):
    return pytest.raises(Refused, check=lambda e: e.code == code)


def test_the_messages_are_those_of_the_specification():
    """Bytes as another implementation of the protocol sends them."""
    sent = bytes.fromhex("0a0576 6f6c2d31 1206 088080808004 1a06 12001a020801 2206 0a0161 120162")
    made = CLASSES["CreateVolumeRequest"](
        name="vol-1",
        capacity_range={"required_bytes": GIB},
        volume_capabilities=[capability()],
        parameters={"a": "b"},
    )
    assert CLASSES["CreateVolumeRequest"].FromString(sent) == made


def test_capabilities_determine_how_a_volume_is_mounted():
    assert VolumeAccess.of(capability()) == VolumeAccess(exclusive=True, read_only=False)
    assert VolumeAccess.of(capability("SINGLE_NODE_SINGLE_WRITER")).single
    assert VolumeAccess.of(capability("MULTI_NODE_READER_ONLY")).read_only
    shared = VolumeAccess.of(
        capability("MULTI_NODE_MULTI_WRITER", volume_mount_group="100", mount_flags=["noexec"])
    )
    assert shared == VolumeAccess(False, False, group=100, options=("noexec",))


@pytest.mark.parametrize("flags", [["ro"], ["read-only"], ["noexec,ro"], ["exclusive", "ro"]])
def test_a_read_only_mount_option_makes_a_reader(flags):
    access = VolumeAccess.of(capability("SINGLE_NODE_SINGLE_WRITER", mount_flags=flags))
    assert (access.writes, access.exclusive, access.single) == (False, False, True)
    assert "exclusive" not in access.options


@pytest.mark.parametrize(
    "given",
    [
        CLASSES["VolumeCapability"](),
        capability("UNKNOWN"),
        capability("MULTI_NODE_SINGLE_WRITER"),
        CLASSES["VolumeCapability"](mount={}, access_mode={"mode": 99}),
        capability(fs_type="btrfs"),
        capability(mount_flags=["colour=red"]),
        capability(volume_mount_group="staff"),
        capability(volume_mount_group=str(2**32)),
    ],
)
def test_unsupported_capabilities_are_refused(given):
    with refused("INVALID_ARGUMENT"):
        VolumeAccess.of(given)


def test_a_claim_for_one_node_and_for_many_is_shared(caplog):
    once, many = capability("SINGLE_NODE_MULTI_WRITER"), capability("MULTI_NODE_MULTI_WRITER")
    readers = capability("MULTI_NODE_READER_ONLY")
    for modes in ([once, many], [many, once], [once, readers]):
        assert needs_sharing(modes)
    for modes in ([once], [many], [readers], [once, capability()], [many, readers]):
        assert not needs_sharing(modes)
    assert not caplog.records
    assert not needs_sharing([readers, many])
    assert "list the mode that writes first" in caplog.text


def test_sizes_are_kept_to_the_byte():
    def room(**given):
        return RequestedSize.of(CLASSES["CreateVolumeRequest"](capacity_range=given))

    assert room(required_bytes=GIB + 1, limit_bytes=GIB + 1).size == GIB + 1
    assert room().size == 0
    assert room(limit_bytes=5).size == 5
    assert room(required_bytes=5).fits(6)
    assert room(required_bytes=5).fits(0)  # without a quota
    assert not room(limit_bytes=5).fits(0)
    assert not room(required_bytes=5, limit_bytes=5).fits(6)
    assert not room(required_bytes=7).fits(6)
    with refused("OUT_OF_RANGE"):
        room(required_bytes=6, limit_bytes=5)
    with refused("INVALID_ARGUMENT"):
        room(required_bytes=-1)


def test_class_parameters_are_parsed():
    kubernetes = {"csi.storage.k8s.io/pvc/name": "data", "csi.storage.k8s.io/pvc/namespace": "web"}
    given = {"copies": "2", "compress": "False", "history": "1h:1d", "files": "1000"}
    found = {"copies": 2, "compress": False, "history": "1h:1d", "quota_inodes": 1000}
    assert parameters({**given, **kubernetes}) == found
    assert claim(kubernetes) == "web/data"
    for wrong in (
        {"size": "1"},
        {"copies": "two"},
        {"copies": "0"},
        {"erasure": "4"},
        {"erasure": "4+2", "copies": "2"},
        {"compress": "1"},
        {"history": "often"},
    ):
        with refused("INVALID_ARGUMENT"):
            parameters(wrong)
    with refused("INVALID_ARGUMENT"):
        parameters({"copies": "2"}, mutable=True)


def test_a_missing_field_is_named():
    request = CLASSES["NodePublishVolumeRequest"](volume_id="v", volume_capability={})
    require_fields(request, "volume_id", "volume_capability")
    with pytest.raises(Refused, match="target_path"):
        require_fields(request, "volume_id", "target_path")
    request.ClearField("volume_capability")
    with pytest.raises(Refused, match="volume_capability"):
        require_fields(request, "volume_capability")


def test_pagination_continues_correctly_after_deletions():
    def ask(items, **given):
        return page([(i, i) for i in items], CLASSES["ListVolumesRequest"](**given))

    assert ask("abc") == (["a", "b", "c"], "")
    shown, token = ask("abcd", max_entries=2)
    assert shown == ["a", "b"]
    assert ask("acd", starting_token=token, max_entries=2) == (["c", "d"], "")
    assert ask("abd", starting_token=token) == (["d"], "")
    with refused("ABORTED"):
        ask("abc", starting_token="b")
    with refused("INVALID_ARGUMENT"):
        ask("abc", max_entries=-1)


def test_errors_have_the_codes_of_the_specification():
    for error, code in (
        (VolumeNotFound(), "NOT_FOUND"),
        (InUse(), "FAILED_PRECONDITION"),
        (NoQuorum(), "UNAVAILABLE"),
        (Busy(), "UNAVAILABLE"),
        (FsError("full", 28), "RESOURCE_EXHAUSTED"),
        (ExceptionGroup("one", [VolumeNotFound()]), "NOT_FOUND"),
    ):
        assert as_refusal(error).code == code
    assert as_refusal(ValueError("a defect of ours")) is None
