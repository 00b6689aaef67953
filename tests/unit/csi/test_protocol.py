"""The protobuf messages that are built from the declarations."""

from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from dfs.csi.protocol import CLASSES
from dfs.csi.refusal import Refused
from dfs.csi.volumes import CsiVolumeSpec

GOLDEN = Path(__file__).parents[2] / "data/csi-descriptor.bin"  # as release 0.5 built it


def test_fields_and_enum_values_keep_their_released_numbers_and_types():
    """The test client shares the declarations, so only this test notices a reordered field."""
    built = CLASSES["ProbeRequest"].DESCRIPTOR.file.serialized_pb
    assert FileDescriptorProto.FromString(built) == FileDescriptorProto.FromString(
        GOLDEN.read_bytes()
    )


def source_of(content):
    capability = {"mount": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
    request = CLASSES["CreateVolumeRequest"](
        name="v", volume_capabilities=[capability], volume_content_source=content
    )
    return CsiVolumeSpec.of(request).source


def test_a_content_source_names_a_snapshot_or_a_volume():
    assert source_of({"snapshot": {"snapshot_id": "s"}}) == "snapshot s"
    assert source_of({"volume": {"volume_id": "w"}}) == "volume w"


@pytest.mark.parametrize("content", [{}, {"snapshot": {}}, {"volume": {}}])
def test_an_empty_content_source_is_refused(content):
    with pytest.raises(Refused, match="names nothing"):
        source_of(content)
