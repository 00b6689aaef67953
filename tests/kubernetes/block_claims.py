"""Claims of the class dfs-block on a real Kubernetes; see README.md."""

import json
from functools import partial

import pytest
from kubernetes import faults, snapshots
from kubernetes.installation import (
    UPGRADE,
    events,
    run_csi_sanity,
    wait_for_failover,
    wait_for_image,
    wait_for_recovery,
    work_tree,
)
from kubernetes.workloads import Claim, DeviceClaim

FAILOVER_SECONDS = 30  # from NotReady to the first transaction on another node
FS_TYPE = "csi.storage.k8s.io/fstype"


def spec(size="1Gi"):
    return {
        "storageClassName": "dfs-block",
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": size}},
    }


class TestBlockClaims:
    NODES = 3
    DATABASE_CLASS = "dfs-block"

    @staticmethod
    def install(session, directory):
        session.run("helm install dfs deploy/k8s/chart --wait --set image=dfs:one,snapshots=true")

    @pytest.mark.parametrize("access_type", ["mount", "block"])
    def test_the_csi_conformance_suite_passes(self, session, access_type):
        node = session.cluster.node(1)
        before = set(node.loop_devices())
        parameters = node.write("sanity.yaml", {FS_TYPE: "ext4"})
        options = f"--csi.testvolumeaccesstype={access_type}"
        run_csi_sanity(session, f"{options} --csi.testvolumeparameters={parameters}")
        assert set(node.loop_devices()) <= before

    def test_a_claim_for_several_nodes_is_refused_with_the_reason(self, session):
        claim = Claim(session, storageClassName="dfs-block")
        session.wait("the event", lambda: events(session, "ProvisioningFailed", claim.name))
        assert "several nodes cannot" in events(session, "ProvisioningFailed", claim.name)[0]
        session.run(f"kubectl delete pvc/{claim.name}")

    def test_a_claim_grows_and_is_copied_while_a_pod_writes(self, session):
        claim = Claim(session, **spec())
        claim.write(1, "file", 4)
        assert claim.shell(1, "stat -fc %T /data; stat -c %g /data").split() == ["xfs", "1000"]
        claim.expand("2Gi")
        assert int(claim.shell(1, "stat -fc %b /data")) * 4096 > 1 << 30

        claim.shell(1, "echo unsynced >/data/late")
        session.cluster.apply(snapshots.snapshot(claim.name))
        snapshots.wait_until_ready(session)
        copy = spec("2Gi")
        restored = Claim(session, dataSource=snapshots.data_source(claim.name), **copy)
        restored.mount_read_only()
        origin = {"kind": "PersistentVolumeClaim", "name": claim.name}
        clone = Claim(session, dataSource=origin, **copy)
        for node, each in ((1, restored), (2, clone)):
            each.digests = claim.digests
            each.verify(node)
            assert each.shell(node, "cat /data/late") == "unsynced\n"
        assert "Read-only" in restored.shell(1, "touch /data/file", status=1)
        session.wait("kubelet's statistics", lambda: reported_capacity(session, claim) > 1 << 30)
        session.run(f"kubectl delete volumesnapshot {claim.name}")
        for each in (claim, restored, clone):
            each.delete()

    def test_a_raw_claim_grows_and_moves_with_its_unflushed_writes(self, session):
        claim = DeviceClaim(session, **spec())
        assert int(claim.shell(1, "blockdev --getsize64 /dev/data")) == 1 << 30
        claim.expand("2Gi")
        claim.shell(1, "echo late | dd of=/dev/data bs=1M seek=2000")
        claim.stop_pods()
        assert claim.shell(2, "dd if=/dev/data bs=1 skip=2000M count=5") == "late\n"
        claim.delete()

    def test_a_pod_with_a_fenced_device_is_restarted(self, session):
        claim = DeviceClaim(session, **spec()).deploy(1)
        claim.store("before")
        (client,) = session.report(f"client list {claim.volume}")
        session.dfs(f"client evict {client['id']}")
        session.wait("the restart", lambda: events(session, "FencedPodDeleted", claim.name))
        session.wait("a new pod", lambda: claim.holds("before"))
        claim.undeploy()
        claim.delete()

    def test_the_pods_of_a_killed_mount_service_are_restarted(self, session):
        files, device = Claim(session, **spec()).deploy(1), DeviceClaim(session, **spec()).deploy(1)
        device.store("before")
        here = ("-l", "app.kubernetes.io/name=mounts", "--field-selector=spec.nodeName=node1")
        faults.kill_pod(session, *session.cluster.get("pods", "-n", "dfs", *here))
        for claim in (files, device):
            session.wait("the restart", partial(events, session, "FencedPodDeleted", claim.name))
        session.wait("new pods", lambda: files.has_working_pod() and device.holds("before"))
        for claim in (files, device):
            claim.undeploy()
            claim.delete()

    def test_an_upgrade_interrupts_neither_pgbench_nor_a_device(self, session, database):
        session.cluster.load(work_tree("two"))
        device = DeviceClaim(session, **spec()).deploy(1)
        before = session.containers("-l", f"app={device.name}")
        with database.under_load():
            session.run(f"{UPGRADE} --set image=dfs:two --wait")
            wait_for_image(session, "dfs:two")
        device.store("upgraded")
        assert device.holds("upgraded")
        assert session.containers("-l", f"app={device.name}") == before
        device.undeploy()
        device.delete()
        database.move()
        database.verify()

    @pytest.mark.parametrize("fault", ["powered_off", "cut_off"])
    def test_postgresql_and_a_device_leave_a_lost_node(self, session, database, ledger, fault):
        node = database.node
        number = int(node.removeprefix("node"))
        device = DeviceClaim(session, **spec()).deploy(number)
        device.store(fault)
        database.start_pgbench()
        with ledger.writing():
            with getattr(faults, fault)(session, number):
                delay = wait_for_failover(session, ledger, node)
                session.wait("the device on another node", lambda: device.holds(fault))
            wait_for_recovery(session, node)
        ledger.verify()
        session.wait("no loop device", lambda: not session.cluster.node(number).loop_devices())
        device.undeploy()
        device.delete()
        assert delay <= FAILOVER_SECONDS


def reported_capacity(session, claim):
    """The bytes of a claim according to the kubelet of the first node, or 0."""
    url = "/api/v1/nodes/node1/proxy/stats/summary"
    pods = json.loads(session.cluster.run("kubectl", "get", "--raw", url))["pods"]
    volumes = (volume for pod in pods for volume in pod.get("volume", ()))
    return sum(v["capacityBytes"] for v in volumes if v.get("pvcRef", {}).get("name") == claim.name)
