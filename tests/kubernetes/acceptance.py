"""Installs, grows, drains and upgrades dfs on a real Kubernetes; see README.md.

pytest collects this file only when it is named on the command line.  The tests of a class share a
cluster, and those that change it for good come last.
"""

import contextlib
import json
import re
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from kubernetes import daemons, faults, images, local_reads, monitoring, nodes, services
from kubernetes.installation import (
    DAEMONS,
    OUT_OF_SERVICE,
    SERVERS,
    UPGRADE,
    dfs_images,
    events,
    has_three_copies,
    open_session,
    run_csi_sanity,
    wait_for_failover,
    wait_for_image,
    wait_for_recovery,
    work_tree,
)
from kubernetes.ledger import now
from kubernetes.workloads import Claim, Database

RELEASE_0_2 = "7bc1a43"  # COMPAT(0.2): its mount pods cannot hand their mounts over
RELEASE_0_3 = "c120a5b"
RELEASE_0_4 = "289427f"
RELEASE_0_5 = "7cfa7bd"
RELEASE_0_6 = "0f38d05"
RELEASE_0_7 = "fe8673c"
INSTALL = f"helm install dfs deploy/k8s/chart --wait --set image=dfs:one,{services.VALUES}"


@pytest.fixture
def empty(tmp_path):
    with open_session(3, tmp_path) as session:
        yield session


class TestOneNode:
    NODES = 1

    @staticmethod
    def install(session, directory):
        assert "WARNING" in install(session, "--set growAfterMinutes=0")

    def test_all_services_work(self, session):
        session.run("helm test dfs")
        assert session.report("cluster status")["copies"] == 1
        services.check(session)

    def test_a_drain_keeps_what_programs_write_while_they_stop(self, session):
        with drained_under_writers(session, 1) as claims:
            assert not nodes.daemons_on(session, "node1")
        for claim in claims:
            claim.verify(1)
            claim.stop_pods()

    def test_a_reboot_keeps_what_programs_write_while_they_stop(self, session):
        claim = Claim(session, accessModes=["ReadWriteOnce"])
        claim.deploy(1, at_sigterm="sleep 10; seq 300000 >>/data/state")
        with faults.paused(session, "DNS, which would be on that node", "^coredns "):
            faults.reboot(session, 1)
        session.wait("the program", claim.has_working_pod)
        session.rollout(*SERVERS)
        assert claim.shell(1, "wc -l </data/state") == "300000\n"
        claim.undeploy()
        claim.delete()

    def test_the_mounts_pod_has_the_cpu_weight_of_one_core(self, session):
        (pod,) = session.cluster.get("pods", "-n", "dfs", "-l", "app.kubernetes.io/name=mounts")
        pods = session.cluster.node(1).path("/sys/fs/cgroup/cpu/kubepods/burstable")
        weight = pods / f"pod{pod['metadata']['uid']}/cpu.shares"
        assert int(weight.read_text()) == 1024

    def test_a_hard_mount_waits_out_an_outage(self, session):
        storage_class = session.cluster.get("storageclass/dfs")[0]
        storage_class |= {"metadata": {"name": "soft"}, "mountOptions": ["soft"]}
        session.cluster.apply(storage_class)
        soft, hard = Claim(session, storageClassName="soft"), Claim(session)
        for claim in (soft, hard):
            claim.write(1, "before", 1)
        session.run("kubectl cordon node1")
        session.run("kubectl -n dfs delete pod metadata-0 chunkserver-0")
        with ThreadPoolExecutor() as pool:
            writing = pool.submit(hard.write, 1, "during")
            try:
                error = soft.shell(1, "date | dd of=/data/during conv=fsync", status=1)
                assert "Input/output error" in error
                time.sleep(10)
                assert not writing.done(), writing.exception()
            finally:
                session.run("kubectl uncordon node1")
            writing.result()
        session.rollout(*DAEMONS)
        for claim in (soft, hard):
            claim.stop_pods()
        hard.verify(1)
        hard.stop_pods()

    def test_it_grows_to_three_and_survives_the_loss_of_the_first(self, session):
        claim = Claim(session)
        claim.write(1, "before-growth")

        with session.step("add node2 and node3"):
            session.cluster.add_nodes(2, 3)
        session.wait("three copies", lambda: has_three_copies(session))
        session.dfs("cluster wait")
        session.dfs("cluster status")
        claim.write(1, "after-growth")

        with session.step("kill node1"):
            session.cluster.node(1).kill()
        claim.verify(2)
        claim.write(2, "after-loss")
        claim.verify(3)
        session.run("kubectl wait --for=condition=Ready=Unknown --timeout=5m node/node1")
        session.run(f"kubectl taint node node1 {OUT_OF_SERVICE}")
        session.run("helm test dfs")

        session.run("kubectl delete node node1")
        session.cluster.add_nodes(4)
        nodes.give_up_disks(session, ("metadata-0", "chunkserver-0"))
        session.rollout(*DAEMONS)
        with session.step("kill node2"):
            session.cluster.node(2).kill()
        claim.verify(4)
        claim.write(4, "after-replacement")


class TestThreeNodes:
    NODES = 3

    @staticmethod
    def install(session, directory):
        assert "WARNING" not in install(session)

    def test_the_nodes_share_and_cache_a_claim(self, session):
        session.run("helm test dfs")
        assert has_three_copies(session)
        claim = Claim(session)
        claim.write(1, "file")
        claim.verify(2)
        claim.verify(3)
        reader = session.cluster.node(3)
        session.wait(
            "the file in the disk cache",
            lambda: nodes.mebibytes_in(session, reader, services.CACHE) >= 16,
            30,
        )
        session.dfs("health")
        claim.stop_pods()

    def test_every_grafana_panel_has_data(self, session):
        session.dfs("volume create default")
        session.run(f"{UPGRADE} --set mountDefault.enabled=true")
        try:
            ready = "jsonpath={.status.numberReady}=3"
            session.run(f"kubectl -n dfs wait --for={ready} --timeout=3m ds/mount-default")
            monitoring.check(session)
        finally:
            session.run(f"{UPGRADE} --set mountDefault.enabled=false")

    def test_the_csi_conformance_suite_passes(self, session):
        run_csi_sanity(session)

    def test_an_upgrade_on_full_nodes_preempts_nothing_and_pgbench_keeps_running(self, session):
        session.cluster.load(work_tree("two"))
        database = Database(session)
        with nodes.fully_requested(session, "node1", "node2", "node3"), database.under_load():
            session.run(f"{UPGRADE} --set image=dfs:two --wait")
            wait_for_image(session, "dfs:two")
        database.move()
        database.verify()
        session.wait(
            "every volume to have all its replicas",
            lambda: {volume["health"] for volume in session.report("volume list")} == {"healthy"},
        )

    def test_a_drain_keeps_what_programs_write_while_they_stop(self, session):
        with drained_under_writers(session, 1) as claims:
            for claim in claims:
                claim.verify(2)
                claim.stop_pods()

    def test_all_nodes_are_replaced_as_fast_as_the_budgets_allow(self, session):
        claim = Claim(session)
        claim.write(1, "file", 128)
        claim.stop_pods()
        with contextlib.ExitStack() as stack:
            session.cluster.add_nodes(4, 5, 6)
            for new in (4, 5, 6):
                stack.enter_context(nodes.slow_chunk_traffic(session, new))
            for old in map(session.cluster.node, (1, 2, 3)):
                pods = nodes.daemons_on(session, old.name)
                nodes.drain(session, old.name)
                old.kill()
                session.run(f"kubectl delete node {old.name}")
                nodes.give_up_disks(session, pods)
        claim.verify(6)
        session.rollout(*DAEMONS)
        session.wait("three copies", lambda: has_three_copies(session, "456"))
        session.dfs(f"fsck --all-copies {claim.volume}")
        session.dfs("fsck --lost")
        services.check(session)


class TestExistingSecret:
    NODES = 3

    @staticmethod
    def install(session, directory):
        identity = directory / "identity"
        session.run(
            f"{sys.executable} -m dfs.cli.main cluster init --secure"
            f" --spec deploy/k8s/base/cluster.yaml --dir {identity}"
        )
        session.run("kubectl create namespace dfs")
        session.run(f"kubectl -n dfs create secret generic dfs-identity --from-file {identity}")
        install(session, "--set existingSecret=dfs-identity")

    def test_all_services_work(self, session):
        hosts = {node["host"] for node in session.report("cluster status")["nodes"]}
        assert hosts == {"host-a", "host-b", "host-c"}
        assert "dfs-authority" not in session.run("kubectl -n dfs get secrets")
        services.check(session)

    def test_uninstalling_is_refused_while_a_claim_is_used(self, session):
        claim = Claim(session)
        claim.write(1, "before")
        assert "check-volumes-unused" in session.run("helm uninstall dfs", status=1)
        assert claim.name in session.run("kubectl -n dfs logs check-volumes-unused")
        session.run("helm rollback dfs 1")
        claim.write(1, "after")
        claim.verify(2)
        claim.delete()

    def test_a_claim_is_restored_into_a_new_installation(self, session, tmp_path):
        claim = Claim(session)
        claim.write(1, "file")
        services.back_up(session, "cluster", "--all")
        claim.delete()
        session.run("helm uninstall dfs")
        session.run("kubectl delete namespace dfs")
        session.run("kubectl delete pv -l app.kubernetes.io/part-of=dfs")
        for node in session.cluster.nodes:
            for directory in ("/var/lib/dfs/dfs", "/var/lib/dfs-mounts"):
                shutil.rmtree(node.path(directory))

        self.install(session, tmp_path)
        session.dfs(f"backup restore cluster --all --from {services.TARGET}", pod="deploy/backup")
        session.cluster.run("kubectl", "apply", "-f", "-", input=session.dfs("backup claims"))
        claim.create()
        claim.verify(2)
        claim.stop_pods()

    def test_data_can_be_read_and_deleted_with_kubelets_disks_at_91_percent(self, session):
        claim, hosts = Claim(session), session.cluster.nodes
        claim.write(1, "file", 64)
        names = "metadata,chunkserver,setup,csi-controller,csi-node,mounts"
        essential = ("-n", "dfs", "-l", f"app.kubernetes.io/name in ({names})")
        before = session.containers(*essential)
        for node in hosts:
            nodes.fill_disk(node, 91)
        session.run("kubectl wait --for=condition=DiskPressure --timeout=2m node --all")
        session.wait(
            "the kubelets to evict all that they can",
            lambda: all("unable to evict any pods" in n.log("kubelet").read_text() for n in hosts),
        )
        assert not session.containers("-l", f"app={claim.name}")
        assert session.containers(*essential) == before

        session.run("kubectl -n dfs delete pod metadata-0 chunkserver-0")
        session.rollout(*DAEMONS)
        read = f"dfs cat {claim.volume}:/file | sha256sum"
        digest = session.run(f"kubectl -n dfs exec metadata-0 -- sh -c '{read}'").split()[0]
        assert digest == claim.digests["file"]

        def stored():
            return sum(
                nodes.mebibytes_in(session, n, "/var/lib/dfs/dfs/chunkserver") for n in hosts
            )

        full = stored()
        claim.delete()
        session.dfs("gc run")
        session.wait("the space of three copies", lambda: stored() <= full - 3 * 60)


class TestFailover:
    NODES = 3

    @staticmethod
    def install(session, directory):
        session.run("helm install dfs deploy/k8s/chart --wait --set image=dfs:one")

    def test_a_pod_reads_locally_also_after_a_restart_of_its_chunkserver(self, session):
        local_reads.check(session, 1)

    @pytest.mark.parametrize("fault", ["powered_off", "cut_off", "without_kubelet"])
    def test_postgresql_leaves_a_lost_node(self, session, database, ledger, fault):
        """After a failover, the new pod stops, so that nothing but the fence keeps the old one out."""
        node = database.node
        gather_controllers(session, node, 1)
        database.start_pgbench()
        with ledger.writing():
            with getattr(faults, fault)(session, int(node[4:])):
                wait_for_failover(session, ledger, node)
                session.run("kubectl scale statefulset postgres --replicas=0")
                session.run("kubectl wait --for=delete --timeout=3m pod/postgres-0")
                before = files_of(session, database.volume)
            wait_for_recovery(session, node)
            assert files_of(session, database.volume) == before
        session.run("kubectl scale statefulset postgres --replicas=1")
        database.wait()
        ledger.verify()

    def test_it_works_when_the_lost_node_ran_all_controllers(self, session, database, ledger):
        node = database.node
        gather_controllers(session, node, 2)
        with ledger.writing():
            with faults.powered_off(session, int(node[4:])):
                wait_for_failover(session, ledger, node)
            wait_for_recovery(session, node)
        ledger.verify()

    def test_a_pause_of_the_api_server_or_of_dfs_deletes_no_pod(self, session, ledger):
        def pods():
            return {pod["metadata"]["uid"] for pod in session.cluster.get("pods", "-A")}

        before, containers = pods(), session.containers("postgres-0")
        with ledger.writing():
            with faults.paused(session, "the API server", "^kube-apiserver "):
                time.sleep(70)
            time.sleep(50)
            with faults.paused(session, "all daemons of dfs", "^python -m (metadata|chunkserver) "):
                time.sleep(45)
            time.sleep(45)
            assert now() - ledger.acknowledged[-1].at < 10
        assert (pods(), session.containers("postgres-0")) == (before, containers)
        ledger.verify()

    def test_a_pod_with_a_fenced_mount_is_restarted(self, session, database, ledger):
        (client,) = session.report(f"client list {database.volume}")
        idle = Claim(session, accessModes=["ReadWriteOnce"]).deploy(1)
        for each in (client, *session.report(f"client list {idle.volume}")):
            session.dfs(f"client evict {each['id']}")
        session.wait("the restart", lambda: events(session, "FencedPodDeleted", idle.name))
        session.wait("a new pod", idle.has_working_pod)
        database.wait()
        ledger.verify()
        idle.undeploy()

    def test_the_taint_fences_a_node_that_reaches_dfs(self, session, database, ledger):
        session.run(f"{UPGRADE} --set failover.enabled=false --wait")
        node = database.node
        with ledger.writing():
            with faults.without_kubelet(session, int(node[4:])):
                session.wait("the reason", lambda: events(session, "FailoverWithheld", "postgres"))
                time.sleep(20)
                assert now() - ledger.acknowledged[-1].at < 10
                session.run(f"kubectl taint node {node} {OUT_OF_SERVICE}")
                tainted = now()
                session.wait("a write elsewhere", lambda: ledger.first_elsewhere(node, tainted))
            session.run(f"kubectl taint node {node} {OUT_OF_SERVICE}-")
            wait_for_recovery(session, node)
        ledger.verify()


def test_the_driver_alone_has_encrypted_claims_and_attribute_classes(tmp_path):
    with open_session(1, tmp_path) as session:
        control, dfs = session.cluster.control, f"{sys.executable} -m dfs.cli.main"
        outside, address = tmp_path / "outside", f"tcp://{daemons.CONTROL}"
        member = {"name": "outside", "zone": "a", "host": "outside"}
        member |= {"metadata_addr": f"{address}:7401", "chunk_addr": f"{address}:7402"}
        spec = control.write("outside.json", {"nodes": [member]})
        session.run(f"{dfs} cluster init --secure --spec {spec} --dir {outside}")
        dfs += f" --cluster {outside}/cluster.json"
        for role in ("metadata", "chunkserver"):
            data, first_map = f"--data={outside}/{role}", f"{outside}/map"
            session.run(
                f"{dfs} node format {data} --role={role} --name=outside --cluster-map={first_map}"
                f" --authority={outside}/authority.pem"
            )
            control.start(sys.executable, "-m", role, data, f"--map={first_map}")
        session.run(f"{dfs} cluster bootstrap")
        session.run(f"{dfs} user add kubernetes --admin --output {tmp_path}/kubernetes.dfs")
        session.run("kubectl create namespace dfs")
        create = "kubectl -n dfs create secret generic"
        session.run(f"{create} dfs-external --from-file=cluster.json={tmp_path}/kubernetes.dfs")
        session.run(f"{create} dfs-key --from-literal=key=a-dummy-key-of-the-lab")
        encrypted = {"name": "dfs", "parameters": {"encrypt": True}, "secret": {"name": "dfs-key"}}
        few = {"name": "few-files", "parameters": {"files": 1000}}
        values = {
            "image": "dfs:one",
            "externalCluster": "dfs-external",
            "storageClasses": [encrypted],
            "volumeAttributesClasses": {"enabled": True, "classes": [few]},
        }
        file = control.write("values.json", values)
        session.run(f"helm install dfs deploy/k8s/chart --wait --values {file}")
        session.run("helm test dfs")
        assert not nodes.daemons_on(session, "node1")

        claim = Claim(session)
        claim.write(1, "file")
        assert "key" in session.run(f"{dfs} cat {claim.volume}:/file", status=1)
        change = json.dumps({"spec": {"volumeAttributesClassName": "few-files"}})
        session.run(f"kubectl patch pvc {claim.name} -p '{change}'")
        applied = "jsonpath={.status.currentVolumeAttributesClassName}=few-files"
        session.run(f"kubectl wait --for={applied} --timeout=2m pvc/{claim.name}")
        (tmp_path / "key").write_text("a-dummy-key-of-the-lab")
        (tmp_path / "key").chmod(0o600)
        with_key = f"env DFS_KEY_FILE={tmp_path}/key {dfs}"
        info = json.loads(session.run(f"{with_key} volume info {claim.volume} --json"))
        assert info["quota_files"] == 1000
        claim.delete()
        session.run("helm uninstall dfs")


@pytest.mark.parametrize(
    ("commit", "image"),
    [
        (RELEASE_0_3, "dfs:0.3"),
        (RELEASE_0_4, "dfs:0.4"),
        (RELEASE_0_5, "dfs:0.5"),
        (RELEASE_0_6, "dfs:0.6"),
        (RELEASE_0_7, "dfs:0.7"),
    ],
    ids=["release_0_3", "release_0_4", "release_0_5", "release_0_6", "release_0_7"],
)
def test_a_release_is_upgraded_under_load(empty, tmp_path, commit, image):
    session, tree = empty, images.checkout(commit, tmp_path / "old")
    session.cluster.load(images.dfs(image, tree))
    session.run(f"helm install dfs {tree}/deploy/k8s/chart --set {services.VALUES_OF_0_3}")
    if commit == RELEASE_0_3:
        start_critical_pods(session)
    session.rollout(*SERVERS, "deploy/setup")
    claim, database = Claim(session), Database(session)
    claim.write(1, "before")
    with nodes.fully_requested(session, database.node), database.under_load():
        session.run(f"{UPGRADE} --set image=dfs:one,{services.VALUES} --wait")
        wait_for_image(session, "dfs:one")
    state = session.cluster.get("-n", "dfs", "configmap/dfs-setup")[0]["data"]
    had_failover = commit not in (RELEASE_0_3, RELEASE_0_4)
    assert ("_failover" in state) == had_failover  # An upgrade keeps the old default.
    claim.write(1, "after")
    claim.verify(2)
    database.move()
    database.verify()
    services.provide_backup_target(session)
    services.check(session)


@pytest.mark.parametrize("tool", ["helm", "kustomize"])
def test_release_0_2_is_upgraded_with_one_drain(empty, tmp_path, tool):
    session = empty
    generated = install_0_2(session, images.checkout(RELEASE_0_2, tmp_path / "old"), tool)
    database = Database(session)
    with database.under_load():
        if tool == "helm":
            session.run(f"{UPGRADE} --set image=dfs:one,{services.VALUES}")
        else:
            manifests = shutil.copytree(images.REPO / "deploy/k8s", tmp_path / "new")
            shutil.copytree(generated, manifests / "base/generated", dirs_exist_ok=True)
            file = manifests / "base/kustomization.yaml"
            file.write_text(re.sub(r"newTag: .*", "newTag: one", file.read_text()))
            session.run("kubectl -n dfs delete job bootstrap --ignore-not-found")
            session.run(f"kubectl apply -k {manifests}")
        session.rollout(*SERVERS)

    drain_for_the_last_time(session, database)
    session.run("kubectl -n dfs delete pod -l app.kubernetes.io/name=mount-default")
    wait_for_image(session, "dfs:one")
    database.verify()
    if tool == "helm":
        services.provide_backup_target(session)
        services.check(session)


def install(session, options=""):
    """Install the chart with all its services, and return Helm's notes."""
    notes = session.run(f"{INSTALL} {options}")
    services.provide_backup_target(session)
    return notes


@contextlib.contextmanager
def drained_under_writers(session, number):
    """Drain a node whose programs save late, and yield their shared and exclusive claims."""
    shared, exclusive = Claim(session), Claim(session, accessModes=["ReadWriteOnce"])
    with shared.saving_late(number), exclusive.saving_late(number):
        nodes.drain(session, f"node{number}")
        session.cluster.node(number).kill()  # after a drain, the operator may switch the node off
    try:
        yield shared, exclusive
    finally:  # the next scenario needs the node
        session.cluster.add_nodes(number)
        session.run(f"kubectl uncordon node{number}")
        session.rollout(*SERVERS)


def gather_controllers(session, node, wanted):
    """Restart the failover controllers, so that this many of the two run on the node."""
    selection = ("-n", "dfs", "-l", "app.kubernetes.io/name=failover")
    others = " ".join(each.name for each in session.cluster.nodes if each.name != node)
    for replicas, cordoned in ((0, others), (wanted, others), (2, node)):
        session.run(f"kubectl cordon {cordoned}")
        session.run(f"kubectl -n dfs scale deploy/failover --replicas={replicas}")
        session.wait(
            f"{replicas} controllers", lambda n=replicas: len(session.containers(*selection)) == n
        )
        session.run(f"kubectl uncordon {cordoned}")


def files_of(session, volume):
    """A digest of all names and contents, read on a node that is ready."""
    daemons = session.cluster.get("pods", "-n", "dfs", "-l", "app.kubernetes.io/name=metadata")
    ready = {"type": "Ready", "status": "True"}.items()
    pod = next(p for p in daemons if any(ready <= c.items() for c in p["status"]["conditions"]))
    script = f"cd $(mktemp -d); dfs get -r {volume}:/ copy >&2; find copy -type f | sort"
    script += " | xargs sha256sum | sha256sum; rm -r $PWD"
    return session.run(f"kubectl -n dfs exec {pod['metadata']['name']} -- sh -ec '{script}'")


def install_0_2(session, tree, tool):
    """Install the release in `tree` as its manual says, and return the directory of its keys."""
    session.cluster.load(images.dfs("dfs:0.1", tree))
    session.cluster.add_disks()
    manifests = tree / "deploy/k8s"
    generated = manifests / ("chart" if tool == "helm" else "base") / "generated"
    session.run(
        f"env -C {tree} {sys.executable} -m dfs.cli.main cluster init --secure"
        f" --spec deploy/k8s/base/cluster.yaml --dir {generated}"
    )
    if tool == "helm":
        session.run(f"helm install dfs {manifests}/chart --set image=dfs:0.1")
    else:
        session.run(f"kubectl apply -k {manifests}")
    start_critical_pods(session)
    session.run("kubectl -n dfs wait --for=condition=complete job/bootstrap --timeout=10m")
    session.dfs("volume create default")
    return generated


def start_critical_pods(session):
    """COMPAT(0.3): lend an old release the quota that it lacks.  The upgrade must bring its own."""
    spec = {"hard": {"pods": 100}, "scopeSelector": {"matchExpressions": [daemons.CRITICAL_PODS]}}
    metadata = {"name": "by-hand", "namespace": "dfs"}
    session.cluster.apply(
        {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": metadata, "spec": spec}
    )
    scheduled = "jsonpath={.status.currentNumberScheduled}=3"
    session.run(f"kubectl -n dfs wait --for={scheduled} --timeout=3m ds --all")
    session.run("kubectl -n dfs delete quota by-hand")


def drain_for_the_last_time(session, database):
    """Drain the database's node whenever the rollout of `mounts` waits there."""

    def mount_images(node):
        here = ("-l", "app.kubernetes.io/name=mounts", f"--field-selector=spec.nodeName={node}")
        return dfs_images(session, *here)

    def drain(node):
        session.wait(f"a new mount pod on {node}", lambda: "dfs:one" in mount_images(node))
        nodes.drain(session, node)
        session.wait("the old mount pod to end", lambda: mount_images(node) == {"dfs:one"})
        session.run(f"kubectl uncordon {node}")
        database.wait()

    while mount_images(database.node) != {"dfs:one"}:
        drain(database.node)
