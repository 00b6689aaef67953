"""New containers get a fresh mount after a fence, and old ones never do."""

import contextlib
import fcntl
import json
import os
import signal
import subprocess

import grpc
import pytest

from dfs.mounts.serving import fenced_processes, serving
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.localcluster import wait_gone
from tests.support.hosts.kernelcaches import sync_directory
from tests.support.hosts.volume_container import Container
from tests.support.services.csidriver import Pod, mode, running
from tests.support.waiting import wait_until
from tests.support.workloads.lostlocks import losing_locks

pytestmark = [pytest.mark.mount, pytest.mark.full]
SHARED = mode("MULTI_NODE_MULTI_WRITER")


@pytest.fixture
def driver(shared_cluster, tmp_path):
    """A node whose mounts propagate, as those below kubelet's directory do."""
    base = tmp_path / "node"
    base.mkdir()
    subprocess.run(["mount", "--bind", "--make-shared", base, base], check=True)
    try:
        with running(base, shared_cluster) as made:
            yield made
    finally:
        subprocess.run(["umount", "-l", base], check=True)


@pytest.fixture
def start(driver, tmp_path):
    """`start(source)` starts a container."""
    started = []

    def container(source, setup=":"):
        started.append(Container(source, tmp_path / f"container{len(started)}", setup))
        return started[-1]

    yield container
    for each in started:
        each.stop()


def problem(pod):
    stats = pod.driver("NodeGetVolumeStats", volume_id=pod.volume, volume_path=str(pod.where))
    return stats.volume_condition.message if stats.volume_condition.abnormal else ""


def broken(driver):
    return {int(pid) for mount in driver.mounts.ask("mounts") for pid in mount.broken}


def kill_mount(target):
    for pid in set(serving(target)):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        wait_gone(pid)


def test_only_new_containers_get_a_mount_after_a_fence(driver, start, tmp_path):
    """Kubernetes and Docker share one pause, because each pause takes 15 s."""
    cluster, service = driver.cluster, driver.mounts
    volume = driver.create("v", capability=SHARED).volume_id
    old_pod, new_pod = Pod(driver, volume, "old", SHARED), Pod(driver, volume, "new", SHARED)
    in_old_pod = start(old_pod.stage().publish())
    staging = old_pod.staging

    def docker(call, **fields):
        answer = service.call(f"/VolumeDriver.{call}", Name="v", **fields)
        assert answer["Err"] == ""
        return answer

    docker("Create")
    target = service.state / "docker/v"
    in_docker = start(docker("Mount", ID="old")["Mountpoint"])
    assert in_old_pod.write() == in_docker.write() == ""
    with losing_locks([staging, target], cluster.mount("v", tmp_path / "other")):
        wait_until(lambda: all(each.fenced for each in service.ask("mounts")), what=service.log)
    assert "one of its locks" in problem(old_pod)
    assert "restart the containers" in docker("Get")["Volume"]["Status"]["problem"]

    # The next service finds one fenced mount alive, and the other one dead.
    service.end()
    kill_mount(target)
    service.start()
    wait_until(lambda: service.log().count("the mount is fenced") >= 2, what=service.log)
    assert serving(target) == []

    in_new_docker = start(docker("Mount", ID="new")["Mountpoint"])
    assert in_new_docker.write() == ""
    assert in_docker.write() == "Transport endpoint is not connected"
    in_new_pod = start(new_pod.publish())
    assert in_new_pod.write() == problem(new_pod) == ""
    assert "one of its locks" in problem(old_pod)

    old_pod.publish()  # Kubelet repeats the call, and then restarts a container of that pod.
    restarted = start(old_pod.where)
    assert restarted.write() == ""
    assert len(mounts_at(old_pod.where)) == 1
    assert in_old_pod.write() == "Input/output error"
    assert "one of its locks" in problem(old_pod)
    wait_until(lambda: "MOUNT_FENCED" in cluster.dfs("health", check=False).stdout, interval=1)

    kill_mount(target)  # The restore after a crash must pass the old container by.
    wait_until(lambda: "now has the new mount" in service.log(), what=service.log)
    assert in_docker.write() == "Transport endpoint is not connected"

    in_old_pod.stop()
    wait_until(lambda: not problem(old_pod) and not fenced_processes(staging), what=service.log)
    assert in_new_pod.write() == ""
    for each in (in_new_pod, restarted, in_new_docker):
        each.stop()
    old_pod.unpublish()
    new_pod.end()
    for mount_id in ("old", "new"):
        docker("Unmount", ID=mount_id)
    assert service.ask("mounts") == []
    assert list(service.secrets.glob("*.fenced")) == []


def write_elsewhere(cluster, tmp_path, volume):
    (tmp_path / "newer").write_text("newer")
    cluster.dfs("put", "-f", tmp_path / "newer", f"{volume}:/file")


@pytest.mark.parametrize("loss", ["evicted", "stopped"])
def test_a_container_never_gets_back_a_volume_that_another_writer_has_had(
    driver, start, tmp_path, loss
):
    """A mount that is stopped with its service cannot learn of the loss, but its successor must."""
    cluster, service = driver.cluster, driver.mounts
    capability = mode("SINGLE_NODE_MULTI_WRITER")
    pod = Pod(driver, driver.create(loss, capability=capability).volume_id, "db", capability)
    old = start(pod.stage().publish())
    kill_mount(pod.staging)  # A crash alone is no fence.
    wait_until(lambda: old.write() == "", what=service.log)
    pod.publish()

    if loss == "evicted":
        (client,) = json.loads(cluster.dfs("client", "list", loss, "--json").stdout)
        cluster.dfs("client", "evict", client["id"])
        write_elsewhere(cluster, tmp_path, loss)
    else:
        service.end()
        cluster.dfs("umount", "--force", pod.staging)
        write_elsewhere(cluster, tmp_path, loss)
        service.start()
    wait_until(lambda: "fenced" in problem(pod), what=service.log)
    with pytest.raises(grpc.RpcError, match="stop all containers"):
        pod.publish()  # Kubelet repeats the call for as long as it knows the pod.
    assert old.write()
    wait_until(lambda: "MOUNT_FENCED" in cluster.dfs("health", check=False).stdout, interval=1)
    write_elsewhere(cluster, tmp_path, loss)  # The volume is still free.

    old.stop()
    restarted = start(pod.publish())
    assert (pod.where / "file").read_text() == "newer"
    assert restarted.write() == ""
    wait_until(lambda: not problem(pod), what=service.log)
    restarted.stop()
    pod.end()


@pytest.mark.parametrize("end", ["killed", "terminated"])
def test_a_shared_mount_is_not_restored_under_the_holder_of_a_lock(driver, start, end):
    pod = Pod(driver, driver.create(end, capability=SHARED).volume_id, "db", SHARED)
    container = start(pod.stage().publish())
    with (pod.where / "lock").open("w") as released:
        fcntl.flock(released, fcntl.LOCK_EX)
        fcntl.flock(released, fcntl.LOCK_UN)
    sync_directory(pod.where)  # The crash could lose the name if the mount has a write lease.
    kill_mount(pod.staging)
    wait_until(lambda: container.write() == "", what=driver.mounts.log)

    pod.publish()
    held = os.open(pod.where / "lock", os.O_RDWR)
    try:
        fcntl.flock(held, fcntl.LOCK_EX)
        if end == "killed":
            kill_mount(pod.staging)
        else:
            for pid in set(serving(pod.staging)):
                os.kill(pid, signal.SIGTERM)
        wait_until(lambda: "fenced" in problem(pod), what=driver.mounts.log)
        assert container.write()
    finally:
        with contextlib.suppress(OSError):  # The mount is dead.
            os.close(held)
    container.stop()
    pod.end()


def test_an_exclusive_mount_returns_only_when_its_lock_holder_has_let_go(driver, start):
    capability = mode("SINGLE_NODE_MULTI_WRITER")
    pod = Pod(driver, driver.create("own", capability=capability).volume_id, "db", capability)
    container = start(pod.stage().publish())
    held = os.open(pod.where / "lock", os.O_RDWR | os.O_CREAT)
    try:
        fcntl.flock(held, fcntl.LOCK_EX)
        kill_mount(pod.staging)
        wait_until(lambda: "holds a lock" in problem(pod), what=driver.mounts.log)
        wait_until(lambda: broken(driver) == {container.pid}, what=driver.mounts.log)
        assert container.write()
    finally:
        with contextlib.suppress(OSError):  # The mount is dead.
            os.close(held)
    wait_until(lambda: container.write() == "", what=driver.mounts.log)
    container.stop()
    pod.end()


def test_only_containers_that_still_use_a_replaced_mount_are_reported(driver, start):
    service = driver.mounts
    pod = Pod(driver, driver.create("used", capability=SHARED).volume_id, "web", SHARED)
    by_path = start(pod.stage().publish())
    stuck = [start(pod.where, setup) for setup in ("cd $volume", "exec 3>$volume/log")]
    kill_mount(pod.staging)
    wait_until(lambda: by_path.write() == "", what=service.log)
    wait_until(lambda: broken(driver) == {each.pid for each in stuck}, what=service.log)

    service.end()
    service.start()
    stuck[0].stop()
    wait_until(lambda: broken(driver) == {stuck[1].pid}, what=service.log)
    named = f"mount of process {stuck[1].pid} "
    wait_until(
        lambda: named in driver.cluster.dfs("health", "--json", check=False).stdout, interval=2
    )
    stuck[1].stop()
    wait_until(lambda: not broken(driver), what=service.log)
    by_path.stop()
    pod.end()


def test_a_refused_mount_is_reported_until_kubelet_brings_its_new_credential(driver, start):
    cluster, file = driver.cluster, driver.base / "carol.dfs"
    volume = driver.create("hers", capability=SHARED).volume_id
    cluster.dfs("user", "add", "carol", "--grant", "hers:rw", "--output", file)
    pod = Pod(driver, volume, "web", SHARED, secrets={"credential": file.read_text()})
    container = start(pod.stage().publish())
    cluster.dfs("user", "rotate", "--force", "carol", "--output", file)
    wait_until(lambda: broken(driver) == {container.pid}, 120, driver.mounts.log)
    named = f"mount of process {container.pid} "
    wait_until(lambda: named in cluster.dfs("health", "--json", check=False).stdout, interval=2)

    pod.publish(secrets={"credential": file.read_text()})
    wait_until(lambda: not broken(driver) and not container.write(), what=driver.mounts.log)
    container.stop()
    pod.end()


def test_a_mount_returns_with_the_key_that_kubelet_has_brought_after_a_rekey(driver, start):
    old, new = driver.base / "old.key", driver.base / "new.key"
    for file in (old, new):
        file.touch(0o600)
        file.write_text(f"a long passphrase in the file {file.name}")
    secrets = {"key": old.read_text()}
    made = driver.create(
        "keyed", capability=SHARED, parameters={"encrypt": "true"}, secrets=secrets
    )
    pod = Pod(driver, made.volume_id, "web", SHARED, secrets=secrets)
    container = start(pod.stage().publish())
    rekey = ("volume", "rekey", "keyed", "--new-key-file", new)
    driver.cluster.dfs(*rekey, variables={"DFS_KEY_FILE": str(old)})

    pod.publish(secrets={"key": new.read_text()})
    kill_mount(pod.staging)
    wait_until(lambda: container.write() == "", what=driver.mounts.log)
    container.stop()
    pod.end()


@pytest.mark.parametrize("end", ["evicted", "killed"])
def test_a_restarted_kubelet_can_stage_over_a_fenced_mount(driver, start, end):
    """Kubelet calls the driver only if it can `stat` the staging path."""
    cluster, name = driver.cluster, f"restaged-{end}"
    pod = Pod(driver, driver.create(name, capability=SHARED).volume_id, "web", SHARED)
    old = start(pod.stage().publish())
    (client,) = json.loads(cluster.dfs("client", "list", name, "--json").stdout)
    cluster.dfs("client", "evict", client["id"])
    wait_until(lambda: "fenced" in problem(pod), what=driver.mounts.log)
    if end == "killed":
        kill_mount(pod.staging)
    assert old.write()

    old.stop()
    wait_until(lambda: not mounts_at(pod.staging), what=driver.mounts.log)
    new = start(pod.stage().publish())
    assert new.write() == ""
    new.stop()
    pod.end()
