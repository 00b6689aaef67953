"""Block volumes in the mount service, in its containers, and in Docker."""

import contextlib
import itertools
import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from dfs.block.stack import stack_at
from dfs.client.registry import create_volume
from dfs.compose.mounts import flush_mounts
from dfs.errors import ConfigError, Corrupt, Forbidden, InUse, InvalidArgument
from dfs.mounts.serving import serving
from dfs.mountservice.client import MountRequest
from dfs.system.progress import with_descendants
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.block_volumes import image_mount_of, supervisor_of
from tests.support.clusters.localcluster import wait_gone
from tests.support.hosts.dockerengine import Engine
from tests.support.hosts.volume_container import Container
from tests.support.services.mountservice import Service
from tests.support.services.service_containers import TIMEOUT, in_use
from tests.support.services.service_containers import container as container
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full, pytest.mark.needs("mkfs.xfs")]
_numbers = itertools.count()


@pytest.fixture(scope="module")
def running_service(shared_cluster, tmp_path_factory):
    with contextlib.closing(Service(tmp_path_factory.mktemp("service"), shared_cluster)) as service:
        yield service.start()


@pytest.fixture
def service(running_service):
    yield running_service
    for mount in running_service.ask("mounts"):
        running_service.ask("detach", mount.target)


class Claim:
    """A new block volume, whose target is alone in its directory, as under kubelet."""

    def __init__(self, service, fs_type="ext4"):
        self.service = service
        self.name = f"claim{next(_numbers)}"
        params = {"block": fs_type, "quota_bytes": "320MiB"}
        service.cluster.ask(lambda cluster: create_volume(cluster, self.name, params))
        self.target = service.base / self.name / "staged"
        self.request = MountRequest(self.name, str(self.target), exclusive=True, block=fs_type)
        self.file = self.target / ("device" if fs_type == "raw" else "record")
        self._attachments = {}

    def attach(self, **changes):
        self.service.ask("attach", replace(self.request, **changes), wait=TIMEOUT)
        attachment = Path("/sys/block", stack_at(self.target).loop.name, "loop")
        self._attachments[attachment] = attachment.stat().st_ino
        return self

    def write(self, data=b"synced"):
        with self.file.open("wb", buffering=0) as file:
            file.write(data)
            os.fsync(file.fileno())

    def is_intact(self):
        with self.file.open("rb") as file:
            return file.read(6) == b"synced"

    def status(self):
        return next(mount for mount in self.service.ask("mounts") if mount.volume == self.name)

    def wait_for(self, condition):
        wait_until(lambda: condition(self.status()), TIMEOUT, self.service.log)

    def loop_devices(self):
        """Count the loop devices of all stacks so far. Other tests may have got their numbers."""
        count = 0
        for attachment, number in self._attachments.items():
            with contextlib.suppress(FileNotFoundError):
                count += attachment.stat().st_ino == number
        return count

    def detach(self):
        self.service.ask("detach", str(self.target))
        self.check_nothing_is_left()

    def check_nothing_is_left(self):
        self.target.rmdir()
        self.target.parent.rmdir()
        wait_until(lambda: not self.loop_devices(), 30, self.service.log)


@contextlib.contextmanager
def program_on(claim, tmp_path):
    program = Container(claim.target, tmp_path / "inside")
    try:
        yield program
    finally:
        program.stop()


def signal_family(pid, number):
    for each in list(with_descendants([pid])):
        with contextlib.suppress(ProcessLookupError):
            os.kill(each, number)


@pytest.mark.parametrize("fs_type", ["ext4", "xfs", "raw"])
def test_a_volume_is_attached_once_and_leaves_nothing_behind(service, fs_type):
    claim = Claim(service, fs_type).attach()
    claim.write()
    supervisor = supervisor_of(claim.target)
    assert supervisor_of(claim.attach().target) == supervisor
    assert (claim.status().problem, claim.status().block) == ("", fs_type)
    with claim.file.open("rb"), pytest.raises(InUse, match="open"):
        claim.detach()
    claim.detach()

    assert claim.attach(exclusive=False, read_only=True).is_intact()
    with pytest.raises(OSError, match=r"Read-only|not permitted"):
        claim.write()
    claim.detach()


def test_a_wrong_type_an_occupied_target_and_a_second_writer_are_refused(service):
    claim = Claim(service)
    with pytest.raises(InvalidArgument, match="of type ext4"):
        claim.attach(block="xfs")
    service.cluster.ask(lambda cluster: create_volume(cluster, "no-block", {}))
    with pytest.raises(InvalidArgument, match="not a block volume"):
        claim.attach(volume="no-block")
    claim.file.mkdir(parents=True)
    with pytest.raises(ConfigError, match="not empty"):
        claim.attach()
    claim.file.rmdir()
    second = claim.attach().target.with_name("second")
    with pytest.raises(InUse, match="/second failed"):
        service.ask("attach", replace(claim.request, target=str(second)), wait=20)
    second.rmdir()
    claim.detach()


def test_a_damaged_file_system_is_reported_and_leaves_no_mount(service, tmp_path):
    claim = Claim(service)
    service.cluster.dfs("mount", "--device", claim.name, tmp_path)
    (tmp_path / "device").write_bytes(bytes(4096))
    service.cluster.dfs("umount", tmp_path)
    with pytest.raises(Corrupt, match="damaged"):
        claim.attach()
    assert service.ask("mounts") == []
    claim.check_nothing_is_left()


def test_a_restarted_service_adopts_a_frozen_and_a_waiting_file_system(service):
    claim = Claim(service).attach()
    supervisor = supervisor_of(claim.target)
    with in_use(claim.target):
        subprocess.run(["fsfreeze", "--freeze", claim.target], check=True)
        try:
            service.end()
            service.start()
            claim.wait_for(lambda status: status.healthy)
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", claim.target], check=True)
        signal_family(supervisor, signal.SIGSTOP)
        try:
            claim.wait_for(lambda status: "does not answer" in status.problem)
            assert not claim.status().fenced
            assert service.end(signal.SIGTERM) == 0
        finally:
            signal_family(supervisor, signal.SIGCONT)
        service.start()
    claim.wait_for(lambda status: status.healthy)
    assert supervisor_of(claim.target) == supervisor
    claim.detach()


@pytest.mark.parametrize("fs_type", ["ext4", "xfs"])
def test_a_frozen_stack_that_dies_without_users_is_restored(service, fs_type):
    claim = Claim(service, fs_type).attach()
    claim.write()
    image_mount, supervisor = image_mount_of(claim.target), supervisor_of(claim.target)
    subprocess.run(["fsfreeze", "--freeze", claim.target], check=True)
    signal_family(supervisor, signal.SIGKILL)
    wait_until(lambda: set(serving(image_mount)) - {supervisor}, TIMEOUT, service.log)
    claim.wait_for(lambda status: status.healthy)
    assert claim.is_intact()
    claim.detach()


def test_a_frozen_file_system_is_detached_completely(service):
    claim = Claim(service).attach()
    subprocess.run(["fsfreeze", "--freeze", claim.target], check=True)
    claim.detach()


def test_the_next_service_completes_an_interrupted_request_of_a_restricted_user(service, tmp_path):
    claim = Claim(service)
    file = tmp_path / "user.dfs"
    service.cluster.dfs("user", "add", claim.name, "--grant", f"{claim.name}:rw", "--output", file)
    claim.request = replace(claim.request, credential=file.read_bytes())
    with ThreadPoolExecutor() as threads:
        request = threads.submit(claim.attach)
        image_mount = claim.target.with_name(".staged.dfs-block") / "volume"
        wait_until(lambda: mounts_at(image_mount), TIMEOUT, service.log, interval=0.01)
        service.end()
    assert request.exception()
    service.start()
    claim.attach().write()
    claim.detach()


def test_compose_commits_the_cache_of_the_file_system_before_daemons_stop(service):
    claim = Claim(service).attach()
    claim.file.write_bytes(b"synced")
    committed = trio.run(flush_mounts, service.cluster.dir / "cluster.json")
    assert [done for session, done in committed.items() if claim.name in session] == [True]
    supervisor = supervisor_of(claim.target)
    signal_family(supervisor, signal.SIGKILL)
    wait_gone(supervisor)
    assert claim.attach().is_intact()
    claim.detach()


def test_a_detach_keeps_the_stack_until_its_cached_writes_are_stored(service):
    claim = Claim(service, "xfs").attach()
    claim.file.write_bytes(b"synced")
    supervisor = supervisor_of(claim.target)
    with ThreadPoolExecutor() as pool:
        signal_family(supervisor, signal.SIGSTOP)  # An unmount gives up sooner than in an outage.
        try:
            detaching = pool.submit(service.ask, "detach", str(claim.target))
            with pytest.raises(TimeoutError):
                detaching.result(timeout=15)
        finally:
            signal_family(supervisor, signal.SIGCONT)
        detaching.result()
    assert claim.attach().is_intact()
    claim.detach()


def test_an_evicted_stack_is_replaced_only_after_its_containers(service, tmp_path):
    claim = Claim(service).attach()
    claim.write()
    with program_on(claim, tmp_path) as program:
        clients = json.loads(service.cluster.dfs("client", "list", claim.name, "--json").stdout)
        service.cluster.dfs("client", "evict", clients[0]["id"])
        claim.wait_for(lambda status: "evicted" in status.problem and status.broken)
        with pytest.raises(Forbidden, match=f"stop all containers .*{program.pid}"):
            claim.attach()
    assert claim.attach().is_intact()
    assert claim.status().fences == {}
    claim.detach()


@pytest.mark.parametrize("fs_type", ["ext4", "raw"])
def test_a_copy_of_the_mount_table_does_not_keep_a_detached_volume(service, fs_type):
    claim = Claim(service, fs_type).attach()
    claim.file.write_bytes(b"synced")  # The unmount has to sync it.
    command = ["unshare", "--mount", "--propagation=private", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as copy:
        copy.stdout.readline()
        service.ask("detach", str(claim.target))
        assert claim.attach().is_intact()
        assert claim.status().fences == {}
    claim.detach()


def test_unmount_all_commits_and_a_new_boot_removes_the_directory(service):
    claim = Claim(service).attach()
    claim.file.write_bytes(b"synced")
    image_mount = image_mount_of(claim.target)
    service.end(signal.SIGTERM)
    listed = json.loads((service.state / "mounts.json").read_text())
    service.cluster.dfs("mount-service", "--unmount-all", *service.places())
    assert not claim.loop_devices()

    image_mount.mkdir(parents=True)  # as after a power failure
    (service.state / "mounts.json").write_text(json.dumps({**listed, "boot": "earlier"}))
    service.start()
    claim.check_nothing_is_left()
    assert claim.attach().is_intact()


def test_a_new_container_takes_over_under_load_and_outlives_programs(container, tmp_path):
    old = container().begin().wait_ready()
    claim = Claim(old).attach()
    image_mount = image_mount_of(claim.target)
    with in_use(claim.target), syncing(claim.target):
        new = container().begin().wait_ready()
        assert old.end() == 0
        assert new.serves(image_mount)

    unused = image_mount_of(Claim(new).attach().target)
    with program_on(claim, tmp_path) as program:
        signal_family(new.process.pid, signal.SIGTERM)  # as in a reboot
        wait_until(lambda: not serving(unused), TIMEOUT, new.log)
        claim.write()
        assert program.write() == ""
    assert new.process.wait(60) == 0
    assert not claim.loop_devices()

    container().begin().wait_ready()
    claim.wait_for(lambda status: status.healthy)
    assert (claim.target / "file").read_text() == "text"
    claim.detach()


@contextlib.contextmanager
def syncing(target):
    """Keep the loop device busy, and require that no write fails."""
    write = "dd if=/dev/urandom of=load bs=16k count=1 conv=fsync status=none"
    script = f"until [ -e stop ]; do {write}; sleep 0.05; done"
    with subprocess.Popen(["sh", "-ec", script], cwd=target) as writer:
        try:
            yield
        finally:
            (target / "stop").touch()
    assert writer.returncode == 0


@pytest.mark.parametrize("fs_type", ["ext4", "xfs", "raw"])
def test_the_death_of_the_container_fences_a_stack_until_a_request(container, tmp_path, fs_type):
    old = container().begin().wait_ready()
    claim = Claim(old, fs_type).attach()
    claim.write()
    device = mounts_at(claim.target)[-1].device
    with program_on(claim, tmp_path) as program:
        signal_family(old.process.pid, signal.SIGKILL)
        container().begin().wait_ready()
        claim.wait_for(lambda status: status.fenced and str(program.pid) in status.broken)
        with pytest.raises(OSError, match=r"Input/output|Read-only"):
            claim.write(b"lost")

        assert claim.attach().is_intact()
        assert claim.status().healthy
        assert list(claim.status().fences) == [device]
        assert claim.loop_devices() == 2
    claim.wait_for(lambda status: not status.fences and claim.loop_devices() == 1)
    claim.detach()


def test_docker_must_name_the_type_of_an_existing_volume_and_the_size_of_a_new_one(service):
    def create(name, **options):
        return service.call("/VolumeDriver.Create", Name=name, Opts=options)["Err"]

    assert "-o size=" in create("sizeless", block="ext4")
    assert "cannot be shared" in create("shared", block="ext4", size="1G", mode="shared")
    name = Claim(service, "xfs").name
    assert "-o block=xfs" in create(name)
    assert create(name, block="xfs") == ""


@pytest.mark.needs("dockerd", "docker")
def test_docker_restarts_a_container_on_a_new_stack(service, tmp_path):
    target = service.state / "docker" / "disk"
    loop = "echo started >> log; while echo x > file && sync file log; do echo ok; sleep 0.5; done"
    with contextlib.closing(Engine(tmp_path)) as engine:
        engine.start().make_image()
        engine.docker("volume", "create", "-d", service.name, "-oblock=ext4", "-osize=64M", "disk")
        options = "-d", "--name=db", "--restart=always", "-vdisk:/data", "-w/data"
        engine.run(*options, "ours", "sh", "-c", f"{loop}; exit 1")
        assert mounts_at(target)[-1].kind == "ext4"
        wait_until(lambda: "ok" in engine.docker("logs", "db").stdout, TIMEOUT)
        signal_family(supervisor_of(target), signal.SIGKILL)

        def has_restarted():
            return engine.docker("exec", "db", "cat", "log", check=False).stdout == "started\n" * 2

        wait_until(has_restarted, TIMEOUT, service.log)
        engine.docker("rm", "-f", "db")
        engine.docker("volume", "rm", "disk")
    assert list(target.parent.iterdir()) == []
