"""Every call of the CSI driver, over gRPC on its socket, against a live cluster.

All tests share one cluster, one mount service and one driver. A "pod" is a directory at which a
volume is published, together with the test programs that use it.
"""

import contextlib
import os
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from dfs.csi.messages import SERVICES
from dfs.csi.node import ZONE
from dfs.kubernetes.exposure import read_exposure
from tests.support.hosts.kernelcaches import sync_directory
from tests.support.hosts.namespaces import forgets
from tests.support.services.csidriver import GIB, WRITER, Pod, mode, running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def driver(shared_cluster, tmp_path_factory):
    with running(tmp_path_factory.mktemp("csi"), shared_cluster) as made:
        yield made


def test_the_driver_reports_its_identity_and_capabilities(driver):
    assert driver("GetPluginInfo").name == "csi.dfs"
    assert len(driver("GetPluginCapabilities").capabilities) == 3
    assert driver("ControllerGetCapabilities").capabilities
    assert driver("NodeGetCapabilities").capabilities
    info = driver("NodeGetInfo")
    assert info.node_id == "worker-1"
    assert info.max_volumes_per_node == driver.mounts.ask("max_volumes") > 0
    # This machine is not a dfs node.
    assert dict(info.accessible_topology.segments) == {ZONE: "none"}
    capacity = driver("GetCapacity").available_capacity
    fewer = driver("GetCapacity", parameters={"copies": "1"}).available_capacity
    assert 0 < capacity < fewer


def test_volumes_are_created_changed_and_deleted(driver):
    """Repeated requests create only one volume, and deletion is final."""
    name = "Größe 📦 " + "x" * 115
    assert len(name.encode()) == 128
    parameters = {"copies": "2", "files": "1000", "csi.storage.k8s.io/pvc/name": "data"}
    made = driver.create(name, GIB + 1, parameters=parameters)
    assert made.capacity_bytes == GIB + 1
    assert not made.accessible_topology  # it can be reached from every zone
    assert driver.create(name, GIB + 1, parameters=parameters) == made
    for other in (
        {"size": 2 * GIB, "parameters": parameters},
        {"size": GIB, "parameters": {}},
        {"size": GIB, "volume_content_source": {"volume": {"volume_id": made.volume_id}}},
    ):
        request = {"name": name, "volume_capabilities": [WRITER], **other}
        request["capacity_range"] = {"required_bytes": request.pop("size")}
        driver.refused("ALREADY_EXISTS", "CreateVolume", **request)
    driver.cluster.dfs("volume", "create", "by-hand")
    driver.refused("ALREADY_EXISTS", "CreateVolume", name="by-hand", volume_capabilities=[WRITER])

    own = {"volume_id": made.volume_id}
    assert driver("ControllerGetVolume", **own).volume == made
    confirmed = driver("ValidateVolumeCapabilities", volume_capabilities=[WRITER], **own).confirmed
    assert len(confirmed.volume_capabilities) == 1
    block = {"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
    reply = driver("ValidateVolumeCapabilities", volume_capabilities=[block], **own)
    assert reply.message
    assert not reply.HasField("confirmed")
    driver("ControllerModifyVolume", mutable_parameters={"files": "2000", "history": "none"}, **own)
    driver.refused(
        "INVALID_ARGUMENT", "ControllerModifyVolume", mutable_parameters={"a": "b"}, **own
    )
    for _ in range(2):
        larger = driver("ControllerExpandVolume", capacity_range={"required_bytes": 2 * GIB}, **own)
        assert (larger.capacity_bytes, larger.node_expansion_required) == (2 * GIB, False)
    driver.refused(
        "OUT_OF_RANGE", "ControllerExpandVolume", capacity_range={"limit_bytes": 5}, **own
    )

    listed = driver("ListVolumes")
    found = {entry.volume.volume_id: entry.volume.capacity_bytes for entry in listed.entries}
    assert found[made.volume_id] == 2 * GIB
    page = driver("ListVolumes", max_entries=1)
    rest = driver("ListVolumes", starting_token=page.next_token)
    assert [*page.entries, *rest.entries] == [*listed.entries]
    driver.refused("ABORTED", "ListVolumes", starting_token="invalid-token")

    for _ in range(2):
        driver("DeleteVolume", **own)
    again = driver.create(name)
    assert again.volume_id != made.volume_id
    driver("DeleteVolume", **own)  # this is a different volume
    driver.refused("NOT_FOUND", "ControllerGetVolume", **own)
    assert driver("ControllerGetVolume", volume_id=again.volume_id).volume == again
    driver("DeleteVolume", volume_id=again.volume_id)


def test_wrong_arguments_are_refused_with_the_right_status(driver):
    """A missing argument gives INVALID_ARGUMENT. An unknown or malformed ID gives NOT_FOUND."""
    for call in (call for calls in SERVICES.values() for call in calls):
        if call.startswith(("Get", "Probe", "List")) and call != "GetSnapshot":
            continue
        if not call.endswith(("GetCapabilities", "GetInfo")):
            driver.refused("INVALID_ARGUMENT", call)
    for volume in ("missing", "../no name at all"):
        capacity = {"capacity_range": {"required_bytes": GIB}}
        path = {"staging_target_path": str(driver.base / "none")}
        for call, fields in {
            "ControllerGetVolume": {},
            "ControllerExpandVolume": capacity,
            "ControllerModifyVolume": {},
            "ValidateVolumeCapabilities": {"volume_capabilities": [WRITER]},
            "NodeStageVolume": {"volume_capability": WRITER, **path},
            "NodeGetVolumeStats": {"volume_path": "some/path"},
            "NodeExpandVolume": {"volume_path": "some/path"},
        }.items():
            driver.refused("NOT_FOUND", call, volume_id=volume, **fields)
        driver("DeleteVolume", volume_id=volume)
        driver("NodeUnpublishVolume", volume_id=volume, target_path=str(driver.base / "none"))
        driver("NodeUnstageVolume", volume_id=volume, **path)
    driver("DeleteSnapshot", snapshot_id="missing")
    assert not driver("ListSnapshots", snapshot_id="missing").entries
    driver.refused("NOT_FOUND", "GetSnapshot", snapshot_id="missing")
    source = {"snapshot": {"snapshot_id": "missing"}}
    wanted = {"name": "v", "volume_capabilities": [WRITER]}
    driver.refused("NOT_FOUND", "CreateVolume", volume_content_source=source, **wanted)


def test_snapshots_and_clones_contain_the_earlier_writes(driver):
    """A snapshot also outlives its volume."""
    volume = driver.create("origin").volume_id
    pod = Pod(driver, volume, "origin").stage()
    (pod.publish() / "note").write_text("as it was")
    request = {"name": "Montag früh", "source_volume_id": volume}
    made = driver("CreateSnapshot", **request).snapshot
    assert made.ready_to_use
    assert (made.source_volume_id, made.size_bytes) == (volume, GIB)
    (pod.where / "note").write_text("changed since")
    assert driver("CreateSnapshot", **request).snapshot == made
    copy = driver.create("copy", 2 * GIB, volume_content_source={"volume": {"volume_id": volume}})
    assert copy.capacity_bytes == 2 * GIB
    driver.refused(
        "ALREADY_EXISTS", "CreateSnapshot", name=request["name"], source_volume_id=copy.volume_id
    )
    pod.end()

    driver.delete(volume)
    assert volume not in {e.volume.volume_id for e in driver("ListVolumes").entries}
    own = {"snapshot_id": made.snapshot_id}
    assert [e.snapshot for e in driver("ListSnapshots", **own).entries] == [made]
    assert [e.snapshot for e in driver("ListSnapshots", source_volume_id=volume).entries] == [made]
    assert driver("GetSnapshot", **own).snapshot == made
    source = {"volume_content_source": {"snapshot": own}}
    back = driver.create("back", **source)
    assert back.content_source.snapshot.snapshot_id == made.snapshot_id
    assert driver.create("back", **source) == back
    for found, text in ((copy, "changed since"), (back, "as it was")):
        shown = driver.cluster.dfs("cat", f"{found.volume_id.partition('@')[0]}:/note").stdout
        assert shown == text
    for _ in range(2):
        driver("DeleteSnapshot", **own)
    assert "csi-deleted" not in driver.cluster.dfs("volume", "list").stdout  # that was the last one


@pytest.mark.full
def test_a_volume_is_never_smaller_than_its_source(driver):
    def too_small(size, **source):
        wanted = {"capacity_range": {"required_bytes": size}, "volume_content_source": source}
        driver.refused(
            "OUT_OF_RANGE", "CreateVolume", name="less", volume_capabilities=[WRITER], **wanted
        )

    own = {"volume_id": driver.create("growing").volume_id}
    source = {"source_volume_id": own["volume_id"]}
    early = driver("CreateSnapshot", name="early", **source).snapshot.snapshot_id
    driver("ControllerExpandVolume", capacity_range={"required_bytes": 2 * GIB}, **own)
    driver("CreateSnapshot", name="late", **source)
    (driver.base / "data").write_bytes(b"x" * 100_000)
    driver.cluster.dfs("put", driver.base / "data", "growing:/data")
    driver.cluster.dfs("snapshot", "create", "growing", "manual")
    listed = [entry.snapshot for entry in driver("ListSnapshots", **source).entries]
    assert [one.size_bytes for one in listed] == [GIB, 2 * GIB, 0]

    too_small(2 * GIB - 1, volume=own)
    too_small(GIB - 1, snapshot={"snapshot_id": early})
    too_small(50_000, snapshot={"snapshot_id": listed[2].snapshot_id})
    same = driver.create("same", volume_content_source={"snapshot": {"snapshot_id": early}})
    assert same.capacity_bytes == GIB


def test_a_copy_of_a_volume_does_not_belong_to_the_driver(driver):
    dfs = driver.cluster.dfs
    volume = driver.create("model").volume_id
    lookalike = f"csi-deleted-{volume.partition('@')[2]}"
    dfs("volume", "clone", "model", lookalike)
    own = driver("CreateSnapshot", name="last", source_volume_id=lookalike).snapshot.snapshot_id
    driver("DeleteSnapshot", snapshot_id=own)
    driver.delete(volume)
    dfs("volume", "clone", lookalike, "model")
    driver.refused("ALREADY_EXISTS", "CreateVolume", name="model", volume_capabilities=[WRITER])
    driver.delete(volume)
    assert driver("ControllerGetVolume", volume_id="model").volume.volume_id != volume
    driver.delete(lookalike)


def test_a_pod_uses_a_single_node_volume(driver):
    """The volume is exclusive, has the requested size and group, and can be expanded while in use."""
    volume = driver.create("data").volume_id
    own = {"volume_id": volume}
    capability = mode("SINGLE_NODE_SINGLE_WRITER", volume_mount_group="4711")
    pod = Pod(driver, volume, "a", capability)
    driver.refused("FAILED_PRECONDITION", "NodePublishVolume", **pod.published())
    for _ in range(2):
        pod.stage()
    for _ in range(2):
        pod.publish()
    (pod.where / "f").write_bytes(b"x")
    assert (pod.where / "f").stat().st_gid == 4711
    other = Pod(driver, volume, "b", capability)
    driver.refused("FAILED_PRECONDITION", "NodePublishVolume", **other.published())
    other = Pod(driver, volume, "b", mode("SINGLE_NODE_MULTI_WRITER", volume_mount_group="5"))
    reply = driver.refused("FAILED_PRECONDITION", "NodePublishVolume", **other.published())
    assert "ReadWriteMany" in reply
    driver.refused("ALREADY_EXISTS", "NodePublishVolume", **pod.published(readonly=True))
    reply = driver.cluster.refused("put", "/etc/hostname", "data:/x")  # from another node
    assert "in use exclusively" in reply
    driver.refused("FAILED_PRECONDITION", "DeleteVolume", **own)

    path = {"volume_path": str(pod.where), **own}
    stats = driver("NodeGetVolumeStats", **path)
    assert stats.usage[0].total == GIB
    assert stats.usage[1].used == 2
    assert not stats.volume_condition.abnormal
    driver("ControllerExpandVolume", capacity_range={"required_bytes": 3 * GIB}, **own)
    capacity = {"capacity_range": {"required_bytes": 3 * GIB}}
    assert driver("NodeExpandVolume", **path, **capacity).capacity_bytes == 3 * GIB

    # A container may hold a copy of all the machine's mounts. That does not count as using the
    # volume.
    script = f"{forgets(driver.base)} exec cat"
    other = subprocess.Popen(["unshare", "--mount", "sh", "-c", script], stdin=subprocess.PIPE)
    try:
        here = os.readlink("/proc/self/ns/mnt")
        wait_until(lambda: os.readlink(f"/proc/{other.pid}/ns/mnt") != here, 30, "it has one")
        for _ in range(2):
            pod.unpublish()
        assert not pod.where.exists()
        for _ in range(2):
            pod.unstage()
        driver("DeleteVolume", **own)
    finally:
        other.communicate()


@pytest.mark.full
def test_pods_on_several_nodes_share_a_volume(driver):
    """Two stagings are two nodes: both write, and a third reads only.

    The claim has two access modes, and kubelet may stage it with the one for a single node.
    """
    modes = [mode("SINGLE_NODE_MULTI_WRITER"), mode("MULTI_NODE_MULTI_WRITER")]
    made = driver("CreateVolume", name="shared", volume_capabilities=modes).volume
    assert dict(made.volume_context) == {"shared": "true"}
    volume = made.volume_id
    writers = [Pod(driver, volume, f"node{i}", modes[i], f"staging{i}").stage() for i in range(2)]
    reader = Pod(driver, volume, "node2", mode("MULTI_NODE_READER_ONLY"), "staging2").stage()
    pods = [*writers, reader]
    for pod in pods:
        pod.publish()
    second = Pod(driver, volume, "second", mode("MULTI_NODE_MULTI_WRITER"), "staging0")
    second.publish(readonly=True)  # beside the first one of that node
    (writers[0].where / "a").write_text("one")
    (writers[1].where / "b").write_text("two")
    for pod in (*pods, second):
        wait_until(lambda at=pod.where: sorted(os.listdir(at)) == ["a", "b"], 10, "all see both")
        assert (pod.where / "a").read_text() == "one"
    for pod in (reader, second):
        with pytest.raises(OSError, match="Read-only"):
            (pod.where / "c").write_text("no")
    second.unpublish()
    for pod in pods:
        pod.end()


@pytest.mark.full
def test_the_cause_of_a_mount_error_reaches_kubelet_and_the_log(driver):
    volume, mounts = driver.create("doomed").volume_id, driver.mounts
    pod = Pod(driver, volume, "doomed", mode("MULTI_NODE_MULTI_WRITER"))
    reply = driver.refused(
        "UNAVAILABLE",
        "NodeStageVolume",
        volume_id=volume,
        staging_target_path=str(pod.staging),
        volume_capability=mode("MULTI_NODE_MULTI_WRITER", mount_flags=["transport=pigeon"]),
    )
    assert "pigeon" in reply
    assert reply in mounts.log()

    def condition():
        stats = driver("NodeGetVolumeStats", volume_id=volume, volume_path=str(pod.where))
        return stats.volume_condition.message

    pod.stage().publish()
    driver.cluster.dfs("volume", "delete", "--force", "--yes", "doomed")
    wait_until(lambda: "deleted" in condition(), 120, condition)
    wait_until(lambda: re.search(r"mount-doomed: .*deleted", mounts.log()), 60, mounts.log)
    pod.end()


@pytest.mark.full
def test_pods_with_different_groups_share_a_claim(driver):
    """The volume is encrypted, and only the stage call has its key."""
    secrets = {"key": "a long passphrase for the groups"}
    volume = driver.create("groups", parameters={"encrypt": "true"}, secrets=secrets).volume_id

    def pod(name, group):
        capability = mode("MULTI_NODE_MULTI_WRITER", volume_mount_group=group)
        return Pod(driver, volume, name, capability, "groups/globalmount", secrets=secrets)

    def append(pod, number):
        script = f"echo {number} >> log && sync log"
        user = {"user": number, "group": 65534, "extra_groups": [number], "umask": 0o022}
        subprocess.run(["sh", "-c", script], cwd=pod.where, check=True, **user)

    def mounts():
        return sum(one.volume == "groups" for one in driver.mounts.ask("mounts"))

    pods = first, second, twin, plain = [
        pod(f"group{i}", group) for i, group in enumerate(["1000", "2000", "2000", ""])
    ]
    for one in pods * 2:  # a restarted kubelet repeats both calls
        one.stage().publish()
    assert mounts() == 3
    append(first, 1000)
    wait_until((second.where / "log").exists, 60, "the second pod sees the file")
    append(second, 2000)
    wait_until((plain.where / "log").exists, 60, "the last pod sees the file")
    assert [(one.where / "log").stat().st_gid for one in pods] == [1000, 2000, 2000, 1000]

    second.unpublish()
    assert (twin.where / "log").read_text() == "1000\n2000\n"
    twin.unpublish()
    assert mounts() == 2
    driver.mounts.end()
    try:
        plain.unpublish()
        first.unpublish()
    finally:
        driver.mounts.start()
    first.unstage()
    assert mounts() == 0
    assert os.listdir(first.staging.parent) == ["globalmount"]


@pytest.mark.full
def test_the_only_pod_of_an_exclusive_volume_may_have_another_group(driver):
    """Kubelet keeps the volume staged, and only the stage call has its key."""
    secrets = {"key": "a long passphrase for the group"}
    volume = driver.create("regroup", parameters={"encrypt": "true"}, secrets=secrets).volume_id
    old, new, plain = (
        Pod(
            driver,
            volume,
            f"regroup{group}",
            mode("SINGLE_NODE_MULTI_WRITER", volume_mount_group=group),
            secrets=secrets,
        )
        for group in ("1000", "2000", "")
    )
    (old.stage().publish() / "file").write_text("data")
    for before, after, group in ((old, new, 2000), (new, plain, 1000)):
        driver.refused("FAILED_PRECONDITION", "NodePublishVolume", **after.published())
        before.unpublish()
        file = after.publish() / "file"
        assert (file.read_text(), file.stat().st_gid) == ("data", group)
    plain.stage().end()


def test_a_read_only_mount_option_and_group_zero(driver):
    capability = mode("SINGLE_NODE_MULTI_WRITER", mount_flags=["ro"], volume_mount_group="0")
    pod = Pod(driver, driver.create("viewed").volume_id, "viewed", capability)
    for _ in range(2):
        pod.stage().publish()
    with pytest.raises(OSError, match="Read-only"):
        (pod.where / "f").touch()
    pod.end()


@pytest.mark.full
def test_concurrent_calls_on_one_volume_are_safe(driver):
    with ThreadPoolExecutor(24) as pool:
        made = set(pool.map(lambda _: driver.create("busy").volume_id, range(12)))
        assert len(made) == 1
        pod = Pod(driver, made.pop(), "busy")
        list(pool.map(lambda _: pod.stage(), range(6)))
        list(pool.map(lambda _: pod.publish(), range(12)))
        sizes = [{"capacity_range": {"required_bytes": GIB + i}} for i in range(12)]
        own = {"volume_id": pod.volume}
        list(pool.map(lambda capacity: driver("ControllerExpandVolume", **capacity, **own), sizes))
        assert driver("ControllerGetVolume", **own).volume.capacity_bytes == GIB + 11
        list(pool.map(lambda _: pod.unpublish(), range(6)))
        list(pool.map(lambda _: pod.unstage(), range(6)))
        list(pool.map(lambda _: driver.delete(pod.volume), range(6)))
    driver.refused("NOT_FOUND", "ControllerGetVolume", **own)


def test_a_pod_does_not_notice_that_the_driver_is_killed(driver):
    pod = Pod(driver, driver.create("kept").volume_id, "kept").stage()
    with (pod.publish() / "log").open("w+b", buffering=0) as file:
        file.write(b"before ")
        driver.kill()
        file.write(b"while")
        os.fsync(file.fileno())
        driver.start()
        file.write(b" after")
        assert os.pread(file.fileno(), 99, 0) == b"before while after"
        pod.publish()  # the new driver finds this already done
        assert os.pread(file.fileno(), 99, 0) == b"before while after"
    pod.end()
    driver.delete(pod.volume)


def test_a_container_sees_the_mount_that_replaces_a_dead_one(driver):
    """As with `mountPropagation: HostToContainer`, when the volume is published again."""
    pod = Pod(driver, driver.create("healed").volume_id, "healed").stage()
    shared = pod.where.parent
    shared.mkdir(parents=True)
    inside = driver.base / "inside"
    inside.mkdir()
    container = None
    subprocess.run(["mount", "--bind", shared, shared], check=True)
    try:
        subprocess.run(["mount", "--make-rshared", shared], check=True)
        (pod.publish() / "f").write_text("here")
        script = 'mount --rbind "$1" "$2" && while read _; do cat "$2/f" || printf dead; done'
        script = forgets(driver.base) + script
        container = subprocess.Popen(
            [
                "unshare",
                "--mount",
                "--propagation=slave",
                "sh",
                "-c",
                script,
                "",
                pod.where,
                inside,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

        def seen():
            container.stdin.write("\n")
            container.stdin.flush()
            return container.stdout.read(4)

        assert seen() == "here"
        sync_directory(pod.staging)
        os.kill(driver.mounts.holder(pod.staging), signal.SIGKILL)

        def heals():  # the mount's death may not have been noticed yet
            driver.repeat("UNAVAILABLE", "NodePublishVolume", **pod.published())
            return seen() == "here"

        wait_until(heals, 90, "the container sees the volume again")
    finally:
        if container is not None:
            container.communicate()
        pod.end()
        subprocess.run(["umount", "-l", shared], check=True)
    driver.delete(pod.volume)


def test_secrets_authenticate_a_mount_and_are_never_exposed(driver):
    """The secret is a user's credential file, and the node has no rights of its own."""
    volume = driver.create("private").volume_id
    file = driver.base / "alice.dfs"
    driver.cluster.dfs("user", "add", "alice", "--grant", "private:rw", "--output", file)
    secret = file.read_text()
    pod = Pod(driver, volume, "private", secrets={"credential": secret}).stage()
    (pod.publish() / "f").write_text("hers")
    other = Pod(driver, driver.create("other").volume_id, "other", staging="other")
    driver.refused(
        "NOT_FOUND",
        "NodeStageVolume",
        staging_target_path=str(other.staging),
        secrets={"credential": secret},
        **other.capability,
    )
    line = secret.splitlines()[5]
    seen = driver.log() + driver.mounts.log()
    for process in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            seen += process.read_text(errors="replace")
    assert "NodeStageVolume" in seen
    assert line not in seen
    pod.end()


@pytest.mark.full
def test_an_encrypted_volume_needs_its_key(driver):
    wanted = {"parameters": {"encrypt": "true"}, "capacity_range": {"required_bytes": GIB}}
    wanted |= {"name": "vault", "volume_capabilities": [WRITER]}
    assert "'key'" in driver.refused("INVALID_ARGUMENT", "CreateVolume", **wanted)
    key = {"secrets": {"key": "OPEN-SESAME\n"}}
    volume = driver("CreateVolume", **wanted, **key).volume.volume_id
    assert driver("CreateVolume", **wanted, **key).volume.volume_id == volume
    pod = Pod(driver, volume, "vault", **key).stage()
    (pod.publish() / "f").write_text("treasure")
    pod.end()

    own = {"staging_target_path": str(pod.staging), **pod.capability}
    driver.refused("FAILED_PRECONDITION", "NodeStageVolume", **own)
    driver.refused("PERMISSION_DENIED", "NodeStageVolume", **own, secrets={"key": "sesame"})
    pod.stage()
    assert (pod.publish() / "f").read_text() == "treasure"
    os.kill(driver.mounts.holder(pod.staging), signal.SIGKILL)  # the next process has the key too

    def opened():
        driver.repeat("UNAVAILABLE", "NodePublishVolume", **pod.published())
        with contextlib.suppress(OSError):  # the mount's death may not have been noticed yet
            return (pod.where / "f").read_text() == "treasure"
        return False

    wait_until(opened, 90, "mounting it again")
    pod.end()
    assert "OPEN-SESAME" not in driver.log() + driver.mounts.log()
    assert not [*driver.mounts.secrets.iterdir()]
    plain = driver.create("plain")
    driver.refused("ALREADY_EXISTS", "CreateVolume", **{**wanted, "name": "plain"}, **key)
    content = {"volume": {"volume_id": plain.volume_id}}
    copy = {**wanted, "name": "plain-copy", "volume_content_source": content}
    driver.refused("INVALID_ARGUMENT", "CreateVolume", **copy, **key)
    for one in (volume, plain.volume_id):
        driver.delete(one)


@pytest.mark.full
@pytest.mark.parametrize(("uid", "permissions"), [(1234, 0o711), (0, 0o771)])
def test_unpublishing_makes_unsynced_writes_durable(driver, uid, permissions):
    """The machine may be switched off before kubelet unstages, so the call waits for the data."""
    name, capability = f"drain{uid}", mode("MULTI_NODE_MULTI_WRITER", mount_flags=["root-squash"])
    volume = driver.create(name).volume_id
    owner = Pod(driver, volume, name).stage()
    os.chown(owner.publish(), uid, 1234)
    owner.where.chmod(permissions)
    owner.end()
    pod = Pod(driver, volume, name, capability).stage()
    pod.publish()
    servers = [driver.cluster.pid(f"node{n}", "chunkserver") for n in (1, 2, 3)]
    data = Random(1).randbytes(300_000).hex()
    with contextlib.ExitStack() as stack:
        stack.callback(pod.unstage)
        with contextlib.chdir(pod.staging), contextlib.ExitStack() as as_owner:
            os.setegid(1234)
            as_owner.callback(os.setegid, 0)
            os.seteuid(1234)
            as_owner.callback(os.seteuid, 0)
            file = stack.enter_context(Path("state").open("wb", buffering=0))
        with ThreadPoolExecutor() as pool, contextlib.ExitStack() as frozen:
            for pid in servers:
                os.kill(pid, signal.SIGSTOP)
                frozen.callback(os.kill, pid, signal.SIGCONT)
            file.write(data.encode())  # It stays open, because `close` would wait for the chunk.
            call = pool.submit(pod.unpublish)
            with pytest.raises(TimeoutError):
                call.result(1)
        call.result()
        assert driver.cluster.dfs("cat", f"{name}:/state").stdout == data


@pytest.mark.full
def test_the_setup_controller_finds_a_volume_with_one_copy(driver):
    driver.create("scratch", parameters={"copies": "1"})
    driver.create("replicated")
    files = (driver.cluster.dir / name for name in ("cluster.json", "credential.pem"))
    found = read_exposure({f.name: f.read_bytes() for f in files if f.exists()}, flush=True)
    # `narrow` means that the cluster itself tolerates no failure. `volumes` are those that are not
    # known to tolerate one.
    assert (found.narrow, found.volumes & {"scratch", "replicated"}) == (False, {"scratch"})
