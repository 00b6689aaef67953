"""Claims with sites and mirrors, on two one-node clusters that each have a CSI driver."""

import contextlib
import json

import pytest
import trio

from dfs.csi import links
from dfs.csi.named_locks import NamedLocks
from dfs.csi.protocol import CLASSES
from dfs.csi.requests import CLAIM
from dfs.csi.volumes import VolumeController
from dfs.errors import Unreachable
from tests.support.clusters.localcluster import LocalCluster
from tests.support.services.csidriver import GIB, WRITER, Pod, mode, running

pytestmark = [pytest.mark.mount, pytest.mark.full]

MANY = mode("MULTI_NODE_MULTI_WRITER")


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """The drivers of seoul and busan, and a secret with an operator's file of each."""
    drivers, secrets = [], {}
    with contextlib.ExitStack() as stack:
        for name in ("seoul", "busan"):
            base, file = tmp_path_factory.mktemp(name), tmp_path_factory.mktemp("user") / "file"
            cluster = LocalCluster(base, nodes=1)
            stack.callback(cluster.destroy)
            cluster.init().up().dfs("user", "add", "csi", "--admin", "-o", file)
            secrets[f"{name}.dfs"] = file.read_text()
            drivers.append(stack.enter_context(running(base, cluster)))
        yield *drivers, secrets
        keys = [text.partition("KEY-----")[2].split()[0] for text in secrets.values()]
        for driver in drivers:
            assert "Traceback" not in driver.log()
            assert not any(key in driver.log() + driver.cluster.log("node1") for key in keys)


def claim(name, secrets, capability=MANY, size=GIB, **parameters):
    return {
        "name": f"pvc-{name}",
        "volume_capabilities": [capability],
        "capacity_range": {"required_bytes": size},
        "parameters": parameters | dict(zip(CLAIM, ("shop", name), strict=True)),
        "secrets": secrets,
    }


def names(driver):
    return [entry.volume.volume_id.partition("@")[0] for entry in driver("ListVolumes").entries]


def controller(driver):
    return VolumeController(driver.cluster.dir / "cluster.json", NamedLocks())


def interrupt(driver, request, step):
    """Run CreateVolume in this process, and let it fail at a step."""

    async def fail(*_):
        raise Unreachable("interrupted")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(step, fail)
        with pytest.raises(Unreachable, match="interrupted"):
            trio.run(controller(driver).create_volume, CLASSES["CreateVolumeRequest"](**request))


def refused_stage(driver, code, volume):
    fields = {"staging_target_path": str(driver.base / "staging"), "volume_capability": WRITER}
    return driver.refused(code, "NodeStageVolume", volume_id=volume, **fields)


def test_a_claim_joins_a_site_and_leaves_it(pair):
    seoul, busan, secrets = pair
    join = claim("docs", secrets, size=2 * GIB, site="busan", join="seoul")
    assert "seoul has no site" in busan.refused("FAILED_PRECONDITION", "CreateVolume", **join)
    found = claim("docs", {}, site="seoul", compress="false")
    first = seoul("CreateVolume", **found).volume
    assert seoul("CreateVolume", **found).volume == first
    seoul.refused("ALREADY_EXISTS", "CreateVolume", **found | {"name": "pvc-later"})
    interrupt(busan, join, "dfs.csi.volumes.change_limits")
    second = busan("CreateVolume", **join).volume
    assert second.capacity_bytes == 2 * GIB
    assert busan("CreateVolume", **join | {"secrets": {}}).volume == second
    busan.refused("ALREADY_EXISTS", "CreateVolume", **join | {"name": "pvc-later"})
    assert "only ReadWriteMany" in refused_stage(busan, "INVALID_ARGUMENT", "shop.docs")

    pod = Pod(busan, second.volume_id, "docs", MANY).stage()
    pod.publish()
    busan.refused("FAILED_PRECONDITION", "DeleteVolume", volume_id=second.volume_id)
    seoul.cluster.dfs("put", __file__, "shop.docs:/first")
    seoul.cluster.dfs("site", "wait", "--timeout", "60s", "shop.docs")  # it is still linked
    assert (pod.where / "first").exists()
    (pod.where / "last").write_text("from busan")
    pod.end()
    for _ in range(2):
        busan.delete(second.volume_id)
    assert "shop.docs" not in names(busan)
    assert "geo-seoul" not in busan.cluster.dfs("user", "list").stdout
    assert seoul.cluster.dfs("cat", "shop.docs:/last").stdout == "from busan"
    assert "site remove shop.docs busan" in busan.refused("ALREADY_EXISTS", "CreateVolume", **join)
    seoul.cluster.dfs("site", "remove", "shop.docs", "busan")
    assert busan("CreateVolume", **join).volume.volume_id != second.volume_id


def test_an_encrypted_database_fails_over(pair):
    seoul, busan, secrets = pair
    key = {"key": "the key of the database"}
    request = claim("db", secrets | key, WRITER, mirror="busan", encrypt="true")
    wrong = request | {"secrets": key | {"busan.dfs": secrets["seoul.dfs"]}}
    assert "belongs to this cluster" in seoul.refused("INVALID_ARGUMENT", "CreateVolume", **wrong)
    interrupt(seoul, request, "dfs.geo.linking._start_worker")
    volume = seoul("CreateVolume", **request).volume
    pod = Pod(seoul, volume.volume_id, "db", secrets=key).stage()
    (pod.publish() / "table").write_text("rows")
    pod.end()
    seoul.cluster.dfs("mirror", "wait", "--timeout", "60s", "shop.db")
    assert "mirror promote" in refused_stage(busan, "FAILED_PRECONDITION", "shop.db")
    seoul.cluster.dfs("mirror", "demote", "shop.db")
    busan.cluster.dfs("mirror", "promote", "shop.db")
    assert seoul("CreateVolume", **request).volume == volume
    seoul.delete(volume.volume_id)
    assert "an earlier claim" in seoul.refused("ALREADY_EXISTS", "CreateVolume", **request)
    assert "shop.db" not in names(seoul)
    pod = Pod(busan, "shop.db", "db", secrets=key).stage()
    assert (pod.publish() / "table").read_text() == "rows"
    pod.end()


@pytest.mark.needs("loop", "mkfs.ext4")
def test_a_block_claim_fails_over(pair):
    seoul, busan, secrets = pair
    ext4 = mode("SINGLE_NODE_WRITER", fs_type="ext4")
    volume = seoul("CreateVolume", **claim("disk", secrets, ext4, mirror="busan")).volume
    pod = Pod(seoul, volume.volume_id, "disk", ext4).stage()
    (pod.publish() / "table").write_text("rows")
    pod.unpublish()  # The file system stays mounted, so the mirror gets a dirty journal.
    seoul.cluster.dfs("mirror", "wait", "--timeout", "60s", "shop.disk")
    busan.cluster.dfs("mirror", "promote", "--force", "shop.disk")
    pod.unstage()
    pod = Pod(busan, "shop.disk", "disk", ext4).stage()
    assert (pod.publish() / "table").read_text() == "rows"
    pod.end()


def test_an_unreachable_peer_stops_creation_but_not_deletion(pair, monkeypatch):
    """The deleted volume was linked by an operator, and has a snapshot."""
    seoul, busan, secrets = pair
    volume = seoul.create("manual", capability=MANY).volume_id
    seoul.cluster.dfs("site", "add", "manual", "away", "--to", busan.cluster.dir)
    snapshot = seoul("CreateSnapshot", name="kept", source_volume_id=volume).snapshot
    busan.cluster.kill("node1")
    try:
        message = seoul.refused(
            "UNAVAILABLE", "CreateVolume", **claim("new", secrets, mirror="busan")
        )
        assert message.startswith("cluster busan: no node of the cluster in busan.dfs answers")
        monkeypatch.setattr(links, "LAST_CHANGES_TIMEOUT", 0.5)
        trio.run(controller(seoul).delete_volume, CLASSES["DeleteVolumeRequest"](volume_id=volume))
        seoul("DeleteSnapshot", snapshot_id=snapshot.snapshot_id)
    finally:
        busan.cluster.up()
    left = [
        info["name"] for info in json.loads(seoul.cluster.dfs("volume", "list", "--json").stdout)
    ]
    assert not [name for name in left if name.startswith(("manual", "shop.new", "csi-deleted"))]
    assert "manual" in names(busan)
