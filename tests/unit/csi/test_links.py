"""The class parameters for sites and mirrors: the volume's name, and what is refused."""

from pathlib import Path

import pytest
import yaml

from dfs.client.registry import CREATED, VolumeInfo, check_name
from dfs.csi.claims import persistent_volumes
from dfs.csi.connection import registry_of_peer
from dfs.csi.names import linked_name
from dfs.csi.protocol import CLASSES
from dfs.csi.refusal import Refused
from dfs.csi.requests import CLAIM
from dfs.csi.volumes import CsiVolumeSpec, is_shared

EXAMPLE = Path(__file__).resolve().parents[3] / "deploy/k8s/example/several-clusters.yaml"
MANY, ONE = "MULTI_NODE_MULTI_WRITER", "SINGLE_NODE_WRITER"
JOIN = {"site": "seoul", "join": "busan"}


def spec(parameters, modes=(MANY,), flags=(), claim=("shop", "data"), **fields):
    request = CLASSES["CreateVolumeRequest"](
        name="pvc-1",
        parameters=parameters | dict(zip(CLAIM, claim, strict=False)),
        volume_capabilities=[
            {"mount": {"mount_flags": flags}, "access_mode": {"mode": mode}} for mode in modes
        ],
        **fields,
    )
    return CsiVolumeSpec.of(request)


def test_only_linked_volumes_are_named_after_their_claim():
    classes = [d for d in yaml.safe_load_all(EXAMPLE.read_text()) if d["kind"] == "StorageClass"]
    assert [spec(d["parameters"]).name for d in classes] == ["shop.data"] * 3
    assert spec({}).name == "pvc-1"
    check_name(linked_name("shop/" + "x" * 253))


def test_a_mirrored_claim_for_one_node_and_for_many_is_shared():
    wanted = spec({"mirror": "busan"}, (ONE, MANY))
    assert is_shared(VolumeInfo(wanted.name, b"id", CREATED, wanted.registered()))


def test_a_claim_is_bound_again_to_its_newest_volume_with_the_requested_access():
    wanted, warnings = spec({"mirror": "busan"}, (ONE, MANY)), []
    params = wanted.registered() | {"created": 2, "secret": b"sealed"}
    new = VolumeInfo(wanted.name, b"\1", CREATED, params)
    old = VolumeInfo("pvc-0", b"\0", CREATED, {"csi": {"name": "pvc-0", "claim": "shop/data"}})
    (manifest,) = persistent_volumes([new, old], "fast", "key", warnings.append)
    assert warnings == ["claim shop/data gets volume shop.data, and not the older pvc-0"]
    assert manifest["metadata"]["name"] == "pvc-1"
    assert manifest["spec"]["accessModes"] == ["ReadWriteOnce", "ReadWriteMany"]
    assert manifest["spec"]["csi"] == {
        "driver": "csi.dfs",
        "volumeHandle": "shop.data@01",
        "volumeAttributes": {"shared": "true"},
        "nodeStageSecretRef": {"namespace": "shop", "name": "key"},
    }
    (manifest,) = persistent_volumes([old], "fast", "", pytest.fail)
    assert manifest["spec"]["accessModes"][0] == "ReadWriteMany"


@pytest.mark.parametrize(
    ("parameters", "more", "message"),
    [
        ({"site": "Seoul"}, {}, "parameter site: 'Seoul' is not a valid site name"),
        ({"mirror": ""}, {}, "not a valid site name"),
        ({"mirror": "false"}, {}, "the name of a cluster"),
        ({"sites": "seoul"}, {}, "the parameters are .*site, join, mirror"),
        ({"join": "busan"}, {}, "needs the parameter site"),
        (JOIN | {"mirror": "busan"}, {}, "two clusters are called busan"),
        ({"mirror": "origin"}, {}, "two clusters are called origin"),
        (JOIN | {"encrypt": "true"}, {}, "gets encrypt from busan"),
        (JOIN, {"volume_content_source": {"volume": {"volume_id": "v"}}}, "omit the data source"),
        (JOIN, {"modes": (MANY, ONE)}, "only ReadWriteMany and ReadOnlyMany"),
        (JOIN, {"flags": ["noexec,exclusive"]}, "without the mount option exclusive"),
        (JOIN, {"claim": ()}, "--extra-create-metadata"),
        ({}, {"mutable_parameters": {"mirror": "busan"}}, "unknown parameter"),
    ],
)
def test_bad_parameters(parameters, more, message):
    with pytest.raises(Refused, match=message, check=lambda e: e.code == "INVALID_ARGUMENT"):
        spec(parameters, **more)


@pytest.mark.parametrize("file", ["", "hush", "-----BEGIN hush", "hush\n-----BEGIN hush"])
async def test_a_bad_secret_is_named_and_not_quoted(file):
    with pytest.raises(Refused, match=r"busan\.dfs", check=lambda e: "hush" not in str(e)):
        async with registry_of_peer("busan", {"busan.dfs": file}):
            pass
