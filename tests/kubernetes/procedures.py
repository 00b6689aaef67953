"""The procedures of the Kubernetes guides, and the death of each kind of pod, under load.

pytest collects this file only when it is named on the command line.  The tests share a cluster,
and those that change it for good come last.
"""

import contextlib
import json
import re
import shutil

from kubernetes import faults, images, nodes, peer, snapshots
from kubernetes.installation import (
    DAEMONS,
    OUT_OF_SERVICE,
    SERVERS,
    UPGRADE,
    events,
    has_three_copies,
    members_up,
    old_credential_refused_after,
    wait_for_failover,
    wait_for_image,
    wait_for_recovery,
    work_tree,
)
from kubernetes.ledger import now
from kubernetes.load import LONGEST_PAUSE
from kubernetes.workloads import Claim

from tests.guest.quoting import Quote

NODE_GRACE = 55  # seconds until Kubernetes marks a dead node NotReady, at the latest
CHANGE = "helm upgrade dfs deploy/k8s/chart --reuse-values"
IDENTITY = "configmap/dfs-cluster configmap/dfs-setup secret/dfs-authority secret/dfs-credential"


class TestUnderLoad:
    NODES = 3

    @staticmethod
    def install(session, directory):
        session.run("helm install dfs deploy/k8s/chart --wait --set image=dfs:one,snapshots=true")

    def test_an_idle_postgresql_returns_after_a_killed_mounts_pod(self, session, database, ledger):
        """A busy one exits by itself, but an idle one would stay Ready and refuse connections."""
        checkpoint = f"{database.EXEC} psql -c checkpoint"
        session.run(checkpoint)
        began = now()
        faults.kill_pod(session, pod_near(session, "mounts", database.node))
        session.wait("a checkpoint", lambda: session.cluster.succeeds(*checkpoint.split()))
        assert now() - began <= LONGEST_PAUSE
        ledger.verify()

    def test_a_deleted_mounts_pod_hands_its_mounts_over(self, session, database, load):
        pod = pod_near(session, "mounts", database.node)
        with load.undisturbed():
            session.run(f"kubectl -n dfs delete pod {pod['metadata']['name']}")
            session.rollout("ds/mounts")

    def test_the_users_of_a_killed_mounts_pod_are_restarted(self, session, database, load):
        began = now()
        with load.recovering():
            faults.kill_pod(session, pod_near(session, "mounts", database.node))
        assert events(session, "FencedPodDeleted", load.claim.name, after=began)

    def test_health_names_a_broken_pod_that_may_not_be_restarted(self, session, load):
        began = now()
        pod = session.cluster.get("pods", "-l", f"app={load.claim.name}")[0]
        name, node = pod["metadata"]["name"], pod["spec"]["nodeName"]
        session.run(f"kubectl annotate pod {name} csi.dfs/failover=false")
        with load.recovering(absent=node):
            faults.kill_pod(session, pod_near(session, "mounts", node))
            session.wait("health to name the pod", lambda: name in health(session), 60)
            session.say(health(session))
            session.wait("an event", lambda: events(session, "FailoverWithheld", name, began), 60)
            session.run(f"kubectl delete pod {name}")
        session.wait("health to forget the pod", lambda: name not in health(session), 60)

    def test_the_credential_is_rotated(self, session, load, tmp_path):
        commands = Quote("kubernetes.md#access-control", "credential rotate").text()
        with load.undisturbed(), old_credential_refused_after(session):
            session.script(commands, tmp_path)
            session.run("helm test dfs")

    def test_a_leaked_credential_is_revoked_at_once(self, session, load, tmp_path):
        commands = Quote("kubernetes.md#access-control", "credential rotate", {" --keep-old": ""})
        with load.recovering(), old_credential_refused_after(session):
            session.script(commands.text(), tmp_path)

    def test_postgresql_leaves_a_dead_node_while_dns_is_down(self, session, database, ledger, load):
        node = database.node
        with load.recovering(absent=node, unnoticed=NODE_GRACE):
            with (
                faults.powered_off(session, int(node[4:])),
                faults.paused(session, "DNS", "^coredns "),
            ):
                wait_for_failover(session, ledger, node)
            wait_for_recovery(session, node)

    def test_an_oversized_claim_gets_a_warning_or_is_refused(self, session, load):
        size = {"requests": {"storage": "50Ti"}}
        with load.undisturbed():
            bound = Claim(session, resources=size)
            session.wait(
                "a warning", lambda: events(session, "ClaimExceedsCluster", bound.name), 60
            )
            session.wait("a note", lambda: "CLAIMS_EXCEED_DISKS" in health(session), 60)
            bound.delete()

            session.run(f"{CHANGE} --set oversizedClaims=refuse --wait")
            session.wait("the old pods to end", lambda: len(pods(session, "csi-controller")) == 2)
            refused = Claim(session, resources=size)
            session.wait(
                "the refusal",
                lambda: "OutOfRange" in str(events(session, "ProvisioningFailed", refused.name)),
                90,
            )
            session.run(f"kubectl delete pvc {refused.name}")

    def test_a_claim_is_expanded_restored_from_a_snapshot_and_cloned(self, session, load):
        source = load.claim.name
        with load.undisturbed():
            change = json.dumps({"spec": {"resources": {"requests": {"storage": "11Gi"}}}})
            session.run(f"kubectl patch pvc {source} -p '{change}'")
            expanded = "jsonpath={.status.capacity.storage}=11Gi"
            session.run(f"kubectl wait --for={expanded} --timeout=2m pvc/{source}")
            assert session.report(f"volume info {load.claim.volume}")["quota_bytes"] == 11 << 30

            session.run(f"kubectl exec deploy/{source} -- sh -c 'echo old >/data/state'")
            session.cluster.apply(snapshots.snapshot(source))
            snapshots.wait_until_ready(session)
            session.run(f"kubectl exec deploy/{source} -- sh -c 'echo new >/data/state'")
            origins = {
                "old\n": snapshots.data_source(source),
                "new\n": {"kind": "PersistentVolumeClaim", "name": source},
            }
            for state, origin in origins.items():
                copy = Claim(session, dataSource=origin, **json.loads(change)["spec"])
                assert copy.shell(2, "cat /data/state") == state
                copy.delete()
            session.run(f"kubectl delete volumesnapshot {source}")

    def test_a_deleted_namespace_with_snapshots_leaves_no_volume(self, session, load):
        def volumes():
            return {volume["name"] for volume in session.report("volume list")}

        before, names = volumes(), [f"data-{number}" for number in range(12)]
        with load.undisturbed():
            session.run("kubectl create namespace shop")
            session.cluster.apply(*(snapshots.claim(name, "shop") for name in names))
            bound = "jsonpath={.status.phase}=Bound"
            session.run(f"kubectl -n shop wait --for={bound} --timeout=2m pvc --all")
            session.cluster.apply(*(snapshots.snapshot(name, "shop") for name in names))
            snapshots.wait_until_ready(session, "shop")
            assert len(volumes() - before) == len(names)
            session.run("kubectl delete namespace shop")
            session.wait("the end of its volumes", lambda: volumes() <= before, 90)
            session.dfs("gc run")

    def test_second_disks_are_added_replaced_and_given_up(self, session, load):
        members = {f"chunkserver-{number}-disk1" for number in range(3)}
        for node in session.cluster.nodes:
            nodes.mount_empty_disk(session, node, "/mnt/disk1")
        with load.undisturbed():
            session.run(f"{CHANGE} --set chunkserver.disks[0].path=/mnt/disk1 --wait")
            session.wait("the new members", lambda: members <= members_up(session))

            node = session.cluster.node(2)
            session.cluster.run(*node.enter(), "umount", "/mnt/disk1")
            nodes.mount_empty_disk(session, node, "/mnt/disk1")
            pod = pod_near(session, "chunkserver", node.name)["metadata"]["name"]
            session.run(f"kubectl -n dfs delete pod {pod}")
            session.rollout("sts/chunkserver")
            assert node.path("/mnt/disk1/chunkserver/MARKER").exists()
            session.dfs("cluster wait")

            for member in sorted(members):
                session.dfs(f"cluster node remove {member}")
            apply_plan(session)
            session.run(
                "kubectl -n dfs wait --for=condition=Ready=false --timeout=2m pod -l app.kubernetes.io/name=chunkserver"
            )
            session.run(f"{CHANGE} --set-json chunkserver.disks=[]")
            session.rollout("sts/chunkserver")
        assert not members & members_up(session)

    def test_killed_daemons_drivers_and_controllers_cause_no_error(self, session, database, load):
        kinds = ("metadata", "chunkserver", "csi-node", "csi-controller", "failover", "setup")
        with load.undisturbed():
            for kind in kinds:
                kill_and_wait(session, pod_near(session, kind, database.node))
            session.run("helm test dfs")

    def test_the_optional_pods_are_added_and_killed(self, session, database, load):
        services = ("s3", "kv", "dashboard", "backup")
        with load.undisturbed(), enabled(session, *services):
            for kind in services:
                kill_and_wait(session, pod_near(session, kind, database.node))

    def test_a_pod_without_the_driver_outlives_a_killed_mount_default_pod(self, session, load):
        def lines():
            read = ("kubectl", "exec", "dfs-example", "--", "cat", "/data/fs/example/log")
            return session.cluster.attempt(*read).stdout.count("\n")

        session.dfs("volume create default")
        with load.undisturbed(), enabled(session, "mountDefault"):
            mounts = "pod -l app.kubernetes.io/name=mount-default"
            session.run(f"kubectl -n dfs wait --for=condition=ready {mounts} --timeout=2m")
            script = "mkdir -p /dfs/fs/example && chown 1000:1000 /dfs/fs/example"
            session.run(f"kubectl -n dfs exec ds/mount-default -- sh -c '{script}'")
            session.run("kubectl apply -f deploy/k8s/example/pv.yaml")
            session.wait("a line", lines)
            node = session.cluster.get("pod/dfs-example")[0]["spec"]["nodeName"]
            before = lines()
            kill_and_wait(session, pod_near(session, "mount-default", node))
            session.wait("further lines", lambda: lines() > before + 1, 60)
            session.run("kubectl delete -f deploy/k8s/example/pv.yaml --grace-period=1")

    def test_a_reboot_without_a_drain_lets_programs_save(self, session, database, load):
        node, claim = database.node, Claim(session, accessModes=["ReadWriteOnce"])
        number, before = int(node[4:]), boot_id(session, node)
        claim.deploy(number, at_sigterm="sleep 3; echo saved >>/data/state")
        with load.recovering():
            faults.reboot(session, number)
            session.wait("the program", claim.has_working_pod)
            session.rollout(*SERVERS, "ds/mounts")
        assert boot_id(session, node) != before
        assert session.dfs(f"cat {claim.volume}:/state") == "saved\n"
        claim.undeploy()
        claim.delete()

    def test_the_image_and_the_memory_limit_are_upgraded(self, session, load):
        session.cluster.load(work_tree("two"))
        with load.undisturbed():
            session.run(f"{UPGRADE} --set image=dfs:two,mounts.resources.limits.memory=1Gi --wait")
            wait_for_image(session, "dfs:two")
            session.run("kubectl -n dfs delete pod -l app.kubernetes.io/name=csi-node")
            session.rollout("ds/csi-node")
            count = "jsonpath={.spec.drivers[0].allocatable.count}=29"
            session.run(f"kubectl wait --for={count} csinode --all")

    def test_the_identity_is_backed_up_and_restored(self, session, load, tmp_path):
        backup = tmp_path / "dfs-identity.yaml"
        with load.undisturbed():
            session.run(f"sh -c 'umask 077; kubectl -n dfs get {IDENTITY} -o yaml > {backup}'")
            session.run(f"kubectl -n dfs delete {IDENTITY}")
            session.run("kubectl -n dfs scale deployment setup --replicas 0")
            session.wait("the end of that pod", lambda: not pods(session, "setup"))
            session.run(f"kubectl replace --force -f {backup}")
            session.run("kubectl -n dfs scale deployment setup --replicas 1")
            session.rollout("deploy/setup")
            session.run("helm test dfs")

    def test_a_refused_uninstallation_is_rolled_back(self, session, load):
        revision = json.loads(session.cluster.run("helm", "status", "dfs", "-ojson"))["version"]
        with load.undisturbed():
            session.run("helm uninstall dfs", status=1)
            assert "postgres-0" in session.run("kubectl -n dfs logs check-volumes-unused")
            session.run(f"helm rollback dfs {revision}")

    def test_the_parameters_of_a_class_are_changed(self, session, load):
        shared, *others = storage_classes(session)
        classes = json.dumps([shared | {"parameters": {"files": "5000"}}, *others])
        with load.undisturbed():
            session.run("kubectl delete storageclass dfs")
            session.run(f"{CHANGE} --set-json 'storageClasses={classes}'")
            claim = Claim(session)
            claim.write(1, "file", 1)
            assert session.report(f"volume info {claim.volume}")["quota_files"] == 5000
            claim.delete()

    def test_an_encrypted_claim_follows_its_secret_and_attribute_class(
        self, session, load, tmp_path
    ):
        def store(command):
            lines = f"""
                kubectl -n dfs exec metadata-0 -- sh -ec "{command} -o /tmp/f >&2; cat /tmp/f; rm /tmp/f" >credential
                kubectl -n dfs create secret generic dfs-key --from-file credential \\
                    --from-literal=key=a-dummy-key-of-the-lab --dry-run=client -o json | kubectl apply -f -"""
            session.script(lines, tmp_path)

        secret = {"name": "dfs-key", "nodePublish": True}
        encrypted = {"name": "dfs-encrypted", "parameters": {"encrypt": "true"}, "secret": secret}
        few = {"name": "few-files", "parameters": {"files": 1000}}
        values = {
            "storageClasses": [*storage_classes(session), encrypted],
            "volumeAttributesClasses": {"enabled": True, "classes": [few]},
        }
        with load.undisturbed():
            store("dfs user add tenant --admin")
            file = session.cluster.control.write("values.json", values)
            session.run(f"{CHANGE} --values {file} --wait")
            claim = Claim(session, storageClassName="dfs-encrypted")
            claim.write(1, "before", 1)
            change = json.dumps({"spec": {"volumeAttributesClassName": "few-files"}})
            session.run(f"kubectl patch pvc {claim.name} -p '{change}'")

            store("dfs user rotate tenant --keep-old")
            session.dfs("user finish tenant")
            mounts = pod_near(session, "mounts", "node1")["metadata"]["name"]
            session.run(f"kubectl -n dfs delete pod {mounts}")
            claim.write(1, "after", 1)
            claim.verify(2)
            assert claim.shell(1, "stat -f -c %c /data") == "1000\n"
            claim.delete()

    def test_claims_are_linked_to_another_cluster(self, session, load, tmp_path):
        contexts = {"kubectl --context busan -n dfs exec metadata-0 --": peer.EXEC}
        contexts["--context seoul "] = ""
        commands = Quote("kubernetes-volumes.md#volumes-in-several-clusters", "dfs-peers", contexts)
        with load.undisturbed():
            peer.start(session)
            session.run("kubectl apply -f deploy/k8s/example/several-clusters.yaml")
            session.script(commands.text(), tmp_path)
            fail_over_and_back(session)
            leave_and_rejoin_a_site(session)
            session.run("kubectl delete namespace busan --wait=false")

    def test_a_node_is_held_and_then_taken_out_of_service(self, session, database, ledger, load):
        node, began = database.node, now()
        session.run(f"kubectl annotate node {node} csi.dfs/failover=false")
        with load.recovering(absent=node):
            with faults.without_kubelet(session, int(node[4:])):
                session.wait("the reason", lambda: events(session, "FailoverWithheld", node, began))
                assert database.node == node
                session.run(f"kubectl taint node {node} {OUT_OF_SERVICE}")
                session.wait("a write elsewhere", lambda: ledger.first_elsewhere(node, began))
            session.run(f"kubectl taint node {node} {OUT_OF_SERVICE}-")
            session.run(f"kubectl annotate node {node} csi.dfs/failover-")
            wait_for_recovery(session, node)

    def test_the_node_of_postgresql_is_drained(self, session, database, load):
        node = database.node
        with load.without_io_errors(absent=node):
            nodes.drain(session, node)
            session.run(f"kubectl uncordon {node}")
            session.rollout(*SERVERS)

    def test_a_statefulset_is_recreated_for_larger_disks(self, session, load):
        with load.undisturbed():
            session.run("kubectl -n dfs delete statefulset chunkserver --cascade=orphan")
            session.run(f"{CHANGE} --set chunkserver.storage=200Gi --set growWithNodes=false")
            session.rollout(*DAEMONS, "deploy/setup")
        assert has_three_copies(session)

    def test_a_chunkserver_is_added_and_removed(self, session, load):
        with load.undisturbed():
            session.cluster.add_nodes(4)
            session.run(f"{CHANGE} --set chunkserver.replicas=4")
            session.wait("the new member", lambda: "chunkserver-3" in members_up(session))
            session.rollout("sts/chunkserver")

            session.dfs("cluster node remove chunkserver-3")
            apply_plan(session)
            session.run(f"{CHANGE} --set chunkserver.replicas=3")
            session.run("kubectl -n dfs scale statefulset chunkserver --replicas 3")
            session.run("kubectl -n dfs delete pvc data-chunkserver-3")
            session.run("kubectl delete pv dfs.data-chunkserver-3")
            shutil.rmtree(session.cluster.node(4).path("/var/lib/dfs/dfs/chunkserver"))
        assert has_three_copies(session)

    def test_a_node_is_replaced(self, session, load):
        if not session.cluster.node(4).pid:
            session.cluster.add_nodes(4)
        daemons = nodes.daemons_on(session, "node3")
        with load.without_io_errors(absent="node3"):
            nodes.drain(session, "node3")
            session.cluster.node(3).kill()
            session.run("kubectl delete node node3")
            nodes.give_up_disks(session, daemons)
            session.rollout(*DAEMONS)
            session.wait("three copies", lambda: has_three_copies(session, "124"))

    def test_a_node_returns_under_its_name_with_empty_disks(self, session, load):
        name = session.cluster.get("-n", "dfs", "pod/metadata-1")[0]["spec"]["nodeName"]
        place = {"node4": name, "zone-b": f"zone{name[4:]}"}
        replace = Quote(
            "kubernetes.md#replacing-a-lost-node-or-disk", "--same-name", place, line=True
        )
        daemons = nodes.daemons_on(session, name)
        with load.without_io_errors(absent=name):
            nodes.drain(session, name)
            shutil.rmtree(session.cluster.node(int(name[4:])).path("/var/lib/dfs/dfs"))
            nodes.give_up_disks(session, daemons)
            session.run(f"kubectl uncordon {name}")
            session.dfs(replace.text().removeprefix("dfs "))
            apply_plan(session)
            session.rollout(*DAEMONS)
        session.dfs("fsck --lost")

    def test_a_node_reports_another_zone(self, session, database, load):
        node = session.cluster.node(int(database.node[4:]))
        driver = pod_near(session, "csi-node", node.name)["metadata"]["name"]
        with load.undisturbed():
            for daemon in nodes.daemons_on(session, node.name):
                session.dfs(f"cluster node place {daemon} --zone elsewhere")
            apply_plan(session)
            node.path("/var/lib/kubelet/plugins/csi.dfs/csi.sock.zone").unlink()
            session.run(f"kubectl label node {node.name} topology.csi.dfs/zone-")
            session.run(f"kubectl -n dfs delete pod {driver}")
            moved = ("nodes", "-l", "topology.csi.dfs/zone=elsewhere")
            session.wait("the new label", lambda: session.cluster.get(*moved), 60)


def fail_over_and_back(session):
    """Let the mirror take a write, and then bind the promoted volume as the example does."""
    claim = Claim(session, storageClassName="dfs-mirrored", accessModes=["ReadWriteOnce"])
    claim.write(1, "file", 1)
    volume = claim.volume
    claim.stop_pods()
    session.dfs(f"mirror wait {volume}")
    peer.shell(session, f"dfs mirror promote -f {volume}; echo busan | dfs put - {volume}:/note")
    session.dfs(f"mirror demote {volume}")
    peer.shell(session, f"dfs mirror wait {volume}; dfs mirror demote {volume}")
    session.dfs(f"mirror promote {volume}")

    session.run(f"kubectl delete pvc/{claim.name} pv/{claim.persistent_volume}")
    text = (images.REPO / "deploy/k8s/example/failover.yaml").read_text()
    text = text.replace("shop.data", volume).replace("shop", "default")
    text = text.replace("name: data", f"name: {claim.name}")
    session.cluster.run("kubectl", "apply", "-f", "-", input=text)
    assert claim.shell(2, "cat /data/note") == "busan\n"
    claim.verify(2)
    claim.stop_pods()
    session.dfs(f"mirror remove {volume}")


def leave_and_rejoin_a_site(session):
    claim = Claim(session, storageClassName="dfs-site")
    claim.write(1, "file", 1)
    volume = claim.volume
    secret = "kubectl -n dfs get secret dfs-peers -o 'jsonpath={.data.busan\\.dfs}' | base64 -d"
    add = f"umask 077; cat >/tmp/busan.dfs; dfs site add {volume} busan --to /tmp/busan.dfs"
    session.script(f"{secret} | kubectl -n dfs exec -i metadata-0 -- sh -ec '{add}'", images.REPO)
    session.dfs(f"site wait {volume}")
    claim.delete()
    peer.shell(session, f"dfs site remove {volume} seoul")

    claim.create(storageClassName="dfs-join")
    session.run(
        f"kubectl wait --for=jsonpath={{.status.phase}}=Bound --timeout=2m pvc/{claim.name}"
    )
    peer.shell(session, f"dfs site wait {volume}")
    claim.verify(2)
    claim.delete()


def storage_classes(session):
    values = session.cluster.run("helm", "get", "values", "dfs", "--all", "-ojson")
    return json.loads(values)["storageClasses"]


def pods(session, kind):
    return session.cluster.get("pods", "-n", "dfs", "-l", f"app.kubernetes.io/name={kind}")


def pod_near(session, kind, node):
    """A pod of dfs, from this node if it has one of that kind."""
    staying = [pod for pod in pods(session, kind) if "deletionTimestamp" not in pod["metadata"]]
    return max(staying, key=lambda pod: pod["spec"]["nodeName"] == node)


def kill_and_wait(session, pod):
    faults.kill_pod(session, pod)
    name = pod["metadata"]["name"]
    session.run(f"kubectl -n dfs wait --for=condition=Ready --timeout=2m pod/{name}")


@contextlib.contextmanager
def enabled(session, *components):
    def switch(value):
        values = ",".join(f"{component}.enabled={value}" for component in components)
        session.run(f"{CHANGE} --set {values} --wait")

    switch("true")
    try:
        yield
    finally:
        switch("false")


def health(session):
    return json.dumps(session.report("health"))


def apply_plan(session):
    epoch = re.search(r"--epoch (\d+)", session.dfs("cluster plan"))[1]
    session.dfs(f"cluster apply --epoch {epoch} --wait 3600")


def boot_id(session, node):
    """The boot ID that the node's mount service sees."""
    name = pod_near(session, "mounts", node)["metadata"]["name"]
    return session.run(f"kubectl -n dfs exec {name} -- cat /proc/sys/kernel/random/boot_id")
