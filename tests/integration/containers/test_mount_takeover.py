"""A newer container of the mount service takes over running mounts, with their files open."""

import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path
from random import Random

import httpx
import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from dfs.admin.mounting.mounts import upgrade_mount
from dfs.client.diagnosis import reached
from dfs.fuse.survive import takeover
from dfs.mounts.serving import servers_of, serving
from dfs.mountservice.client import MountRequest
from dfs.system.command_line import command_line
from dfs.system.progress import with_descendants
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.localcluster import free_ports, wait_gone
from tests.support.clusters.meteredmount import write_synced
from tests.support.hosts import volume_container
from tests.support.services.service_containers import TIMEOUT, in_use
from tests.support.services.service_containers import container as container
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().split()[3])


@contextlib.contextmanager
def released(service, volume):
    """Act as a successor that stops the mount process and dies at the end of the block."""
    connection, offer = takeover.request_offer(service.state / f"run/mount-{volume}.pid")
    with connection:
        for descriptor in (offer.log, offer.device, offer.session_file, *offer.barrier):
            os.close(descriptor)
        connection.send(takeover.RELEASE)
        assert takeover.receive(connection) == takeover.RELEASED
        yield


def test_an_upgrade_and_a_rollback_keep_files_open(container, shared_cluster):
    old = container().begin().wait_ready()
    targets = old.mount("moved-shared"), old.mount("moved-exclusive", exclusive=True)
    with in_use(targets[0]), in_use(targets[1]):
        withdrawn = container().begin().wait_ready()
        wait_until(lambda: all(map(withdrawn.serves, targets)), TIMEOUT, old.log)
        assert withdrawn.end() == 0
        assert all(map(old.serves, targets))

        new = container().begin().wait_ready()
        assert old.end() == 0
        assert all(map(new.serves, targets))
        for target in targets:  # the new supervisors recover from a crash
            os.kill(*servers_of(new.holder(target)), signal.SIGKILL)

    for target in targets:
        subprocess.run(["sync", "-f", target], check=True)  # It fails if the barrier has ended.
        (target / "last").write_text("not synced")
    assert new.end() == 0
    for target in targets:
        assert not mounts_at(target)
        assert shared_cluster.dfs("cat", f"{target.name}:/last").stdout == "not synced"


def test_a_stream_continues_through_an_upgrade_from_0_7_and_a_rollback(
    container, released_previous
):
    def block(number):
        return Random(number).randbytes(300_000)

    def write_until(condition):
        def write():
            file.write(block(file.tell() // 300_000))
            return condition()

        wait_until(write, TIMEOUT, old.log)

    old = container().begin(tree=released_previous).wait_ready()
    target = old.mount("streamed")
    with open(target / "stream", "wb", buffering=0) as file:
        new = container().begin()
        write_until(lambda: new.serves(target))
        os.kill(*servers_of(new.holder(target)), signal.SIGKILL)
        write_until(new.ready.exists)
        new.process.terminate()
        write_until(lambda: new.process.poll() is not None)
        assert old.serves(target), old.log()
        count = file.tell() // 300_000
    stored = old.cluster.dfs("cat", "streamed:/stream", text=False).stdout
    assert stored == b"".join(map(block, range(count)))


@pytest.mark.parametrize("event", ["reboot", "deletion", "force"])
def test_after_sigterm_a_mount_serves_its_containers_until_they_end(
    container, shared_cluster, tmp_path, event
):
    old = container().begin().wait_ready()
    used, unused = old.mount(f"{event}-used", exclusive=True), old.mount(f"{event}-unused")
    program = volume_container.Container(used, tmp_path / "inside")
    try:
        with in_use(used):
            for pid in (
                with_descendants([old.process.pid]) if event == "reboot" else [old.process.pid]
            ):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
            wait_until(lambda: not serving(unused), TIMEOUT, old.log)
            if event == "deletion":  # Kubernetes starts the successor beside the terminating pod.
                new = container().begin().wait_ready()
                assert old.process.wait(TIMEOUT) == 0
                assert new.serves(used)
        assert program.write() == ""
        if event == "force":
            shared_cluster.dfs("umount", "--force", used)
            assert program.write()
    finally:
        program.stop()
    assert old.process.wait(60) == 0  # before the container's own time limit
    assert shared_cluster.dfs("cat", f"{used.name}:/file").stdout == "text"


def test_a_container_that_cannot_reach_the_cluster_interrupts_nothing(container, tmp_path):
    old = container().begin().wait_ready()
    target = old.mount("kept", exclusive=True)
    server = servers_of(old.holder(target))
    wrong = tmp_path / "cluster.json"
    seeds = [f"unix://{tmp_path}/none"]
    wrong.write_text(json.dumps({"format": 1, "cluster_id": "00" * 16, "seeds": seeds}))
    with in_use(target):
        broken = container().begin("--cluster", wrong)
        wait_until(lambda: "cannot take over" in old.log(), TIMEOUT, old.log)
        assert not broken.ready.exists()
        assert broken.end() == 0
    assert servers_of(old.holder(target)) == server


def test_the_mount_continues_if_the_successor_dies_after_the_release(container):
    old = container().begin().wait_ready()
    target = old.mount("returned", exclusive=True)
    (server,) = servers_of(old.holder(target))
    with in_use(target), released(old, "returned"):
        assert server not in servers_of(old.holder(target))
    assert old.serves(target)


def test_a_service_that_cannot_hand_over_must_be_drained(container):
    old = container().start()  # without --container, as release 0.2 runs it
    target = old.mount("drained")
    new = container().begin()
    wait_until(lambda: [*old.state.glob("containers/*.lock")], TIMEOUT)
    with in_use(target):
        upgrade_mount(target)  # which also works for a forked mount
    assert not new.ready.exists()
    old.ask("detach", str(target))
    new.wait_ready()
    old.end()
    wait_until(new.answers, TIMEOUT)
    assert new.serves(new.mount("after-the-drain"))


def test_mounts_share_memory_and_outlive_the_fork_server_and_the_service(container):
    service = container().begin().wait_ready()
    target = service.mount("forked")
    supervisor = service.holder(target)
    (server,) = servers_of(supervisor)
    memory = Path(f"/proc/{server}/smaps_rollup").read_text().split()
    assert int(memory[memory.index("Shared_Dirty:") + 1]) > 8 << 10  # KiB
    fork_server = parent_of(supervisor)
    listener = parent_of(fork_server)
    assert command_line(fork_server)[-1] == b"dfs.fuse.fork_server"
    with in_use(target):
        os.kill(fork_server, signal.SIGKILL)
        wait_gone(fork_server)
        assert service.serves(service.mount("forked-later"))
        os.kill(listener, signal.SIGKILL)
        wait_gone(listener)
        wait_until(service.answers, TIMEOUT, service.log)
    assert servers_of(supervisor) == [server]


def test_an_encrypted_mount_loads_no_extension_module_of_its_own(
    container, shared_cluster, monkeypatch
):
    """Each mount would have its own copy of the module's data, beyond `IDLE_MOUNT`."""

    def modules(pid):
        maps = Path(f"/proc/{pid}/maps").read_text()
        return set(re.findall(r"/\S+\.(?:abi3|cpython)\S*\.so", maps))

    service = container().begin().wait_ready()
    key, target = service.base / "key", service.base / "sealed"
    key.write_bytes(b"a long secret for this test")
    key.chmod(0o600)
    monkeypatch.setitem(shared_cluster.env, "DFS_KEY_FILE", str(key))
    shared_cluster.dfs("volume", "create", "--encrypt", "sealed")
    service.ask("attach", MountRequest("sealed", str(target), key=key.read_bytes()), wait=TIMEOUT)
    write_synced(target / "file", bytes(range(256)) * 1000)
    supervisor = service.holder(target)
    (server,) = servers_of(supervisor)
    assert modules(server) - modules(parent_of(supervisor)) == set()


def test_a_mount_that_could_not_be_opened_again_is_not_interrupted(container, shared_cluster):
    old = container().begin().wait_ready()
    credential, target = old.base / "user.dfs", old.base / "demoted"
    shared_cluster.dfs("volume", "create", "demoted")
    shared_cluster.dfs("user", "add", "demoted", "--grant", "demoted:rw", "--output", credential)
    request = MountRequest("demoted", str(target), credential=credential.read_bytes())
    old.ask("attach", request, wait=TIMEOUT)
    server = servers_of(old.holder(target))
    shared_cluster.dfs("user", "grant", "demoted", "demoted:ro")

    async def all_nodes_know():
        async with reached(credential) as cluster:
            for node in cluster.get_map().nodes:
                (((_, _, writes),), _history), _ = await cluster.rpc.call(
                    node.metadata_addr, "auth.volumes", timeout=TIMEOUT
                )
                if writes:
                    return False
        return True

    wait_until(lambda: trio.run(all_nodes_know), TIMEOUT)
    new = container().begin()
    wait_until(lambda: "may no longer write" in old.log(), TIMEOUT, old.log)
    assert new.end() == 0
    assert servers_of(old.holder(target)) == server


@pytest.mark.slow
def test_a_takeover_outlasts_outages_before_and_after_the_release(container, shared_cluster):
    def nodes(action):
        shared_cluster.dfs("cluster", action, "node2", "node3")

    old = container().begin().wait_ready()
    target = old.mount("outage", exclusive=True)
    server = servers_of(old.holder(target))
    with open(target / "file", "w+b", buffering=0) as file:
        nodes("down")
        new = container().begin()
        wait_until(lambda: "cannot take over" in old.log(), TIMEOUT, old.log)
        assert server in map(servers_of, serving(target))
        nodes("up")
        new.wait_ready()
        with released(new, "outage"):
            nodes("down")
        log = old.state / "log/mount-outage.log"
        wait_until(lambda: "exited with status 1" in log.read_text(), TIMEOUT, log.read_text)
        nodes("up")
        file.write(b"written")
        os.fsync(file.fileno())
    assert shared_cluster.dfs("cat", "outage:/file").stdout == "written"


def test_one_port_has_the_metrics_of_all_mounts_through_a_takeover_and_failures(container):
    port = str(free_ports(1))

    def scrape(name):
        text = httpx.get(f"http://127.0.0.1:{port}/metrics", timeout=TIMEOUT, trust_env=False).text
        assert "metered" not in text
        samples = (s for family in text_string_to_metric_families(text) for s in family.samples)
        return {s.labels["mount"]: s.value for s in samples if s.name == f"dfs_mount_{name}"}

    def wait_for_up(*expected):
        wait_until(lambda: sorted(scrape("up").values()) == [*expected], TIMEOUT, old.log)

    old = container().begin("--metrics", port).wait_ready()
    target, other = old.mount("metered"), old.mount("metered-too", exclusive=True)
    before = scrape("sessions_total")
    assert [*before.values()] == [1, 1]
    new = container().begin("--metrics", port).wait_ready()
    assert old.end() == 0
    wait_for_up(1, 1)
    assert scrape("sessions_total") == before

    (server,) = servers_of(new.holder(target))
    os.kill(server, signal.SIGSTOP)
    try:
        wait_for_up(0, 1)
    finally:
        os.kill(server, signal.SIGCONT)
    wait_for_up(1, 1)
    assert servers_of(new.holder(target)) == [server]
    assert not any(scrape("died_timestamp_seconds").values())

    new.ask("detach", str(other))
    os.kill(new.holder(target), signal.SIGKILL)
    wait_until(lambda: any(scrape("died_timestamp_seconds").values()), TIMEOUT, old.log)
    wait_for_up(1)
