"""The mount service, whose mounts outlive it, and its Docker plugin."""

import contextlib
import json
import os
import signal
import stat
import subprocess
import time
from pathlib import Path

import pytest

from dfs.admin.mounting.unmount import is_hard
from dfs.errors import (
    AlreadyExists,
    ConfigError,
    DeadlineExceeded,
    DfsError,
    InUse,
    Unreachable,
    VolumeNotFound,
)
from dfs.mounts.serving import servers_of
from dfs.mountservice.client import MountRequest
from dfs.system.vfs.mountinfo import mounts, mounts_at
from tests.support.clusters.localcluster import wait_gone
from tests.support.hosts.dockerengine import Engine
from tests.support.hosts.kernelcaches import sync_directory
from tests.support.hosts.namespaces import forgets
from tests.support.plugins.needs import require
from tests.support.services.mountservice import Service
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def service(shared_cluster, tmp_path_factory):
    s = Service(tmp_path_factory.mktemp("service"), shared_cluster)
    try:
        yield s.start()
    finally:
        s.close()


@pytest.fixture
def mount(service, request):
    """`mount(...)` attaches a new volume; all are detached at the end."""
    made = []

    def attach(**how):
        name = request.node.name.removeprefix("test_")[:50].replace("[", "-").replace("]", "")
        volume = f"{name}{len(made)}"
        service.cluster.dfs("volume", "create", volume)
        wanted = MountRequest(volume, str(service.base / "m" / volume), **how)
        service.ask("attach", wanted, wait=60)
        made.append(wanted)
        return wanted

    yield attach
    for wanted in made:
        service.ask("detach", wanted.target)
        assert not mounts_at(wanted.target)


def test_a_mount_is_attached_once_and_detached(service, mount):
    wanted = mount(options=["noexec"])
    (Path(wanted.target) / "file").write_text("content")
    holder = service.holder(wanted.target)
    service.ask("attach", wanted)
    assert service.holder(wanted.target) == holder

    (mounted,) = service.ask("mounts")
    assert (mounted.volume, mounted.target) == (wanted.volume, wanted.target)
    assert mounted.healthy, mounted.problem
    assert mounted.options == ("noexec",)
    assert abs(mounted.since - Path(wanted.target).parent.stat().st_mtime) < 600

    with pytest.raises(AlreadyExists, match="differs in read_only"):
        service.ask(
            "attach", MountRequest(wanted.volume, wanted.target, read_only=True, options=["noexec"])
        )

    with open(f"{wanted.target}/file") as file:
        with pytest.raises(InUse, match=r"has .*/file open"):
            service.ask("detach", wanted.target)
        assert file.read() == "content"
    service.ask("detach", wanted.target)
    service.ask("detach", wanted.target)
    assert not mounts_at(wanted.target)
    assert service.ask("mounts") == []


@pytest.mark.full
def test_neither_restart_nor_kill_of_the_service_touches_a_mount(service, mount):
    wanted = mount()
    holder = service.holder(wanted.target)
    server = servers_of(holder)
    with open(f"{wanted.target}/file", "w+b", buffering=0) as file:
        file.write(b"before")
        for sig, status in ((signal.SIGKILL, -signal.SIGKILL), (signal.SIGTERM, 0)):
            assert service.end(sig) == status
            file.write(b" and after")
            with pytest.raises(Unreachable):
                service.ask("mounts")
            service.start()
        assert os.pread(file.fileno(), 99, 0) == b"before and after and after"
    assert service.holder(wanted.target) == holder
    assert servers_of(holder) == server
    wait_until(lambda: service.ask("mounts")[0].healthy, 20, service.log)


@pytest.mark.full
def test_a_mount_of_the_service_can_be_soft_and_have_no_supervisor(service, mount):
    wanted = mount(options=("soft", "no-survive"))
    holder = service.holder(wanted.target)
    assert (servers_of(holder), is_hard(holder)) == ([], False)
    Path(wanted.target, "file").write_text("kept")
    service.ask("detach", wanted.target)
    service.ask("attach", wanted)
    assert Path(wanted.target, "file").read_text() == "kept"


def container(base, *binds):
    """A process with a mount namespace of its own, and (source, directory, options) bound there."""
    script = forgets(base) + "".join(
        f"mount --bind -o {how} {source} {where}; " for source, where, how in binds
    )
    command = ["unshare", "--mount", "--propagation=private", "sh", "-ec", f"{script} echo; cat"]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout.readline() == b"\n"
    return process


@pytest.mark.full
def test_a_dead_mount_is_remounted_for_containers_too(service, mount, tmp_path):
    wanted = mount()
    Path(wanted.target, "folder").mkdir()
    Path(wanted.target, "folder", "file").write_text("kept")
    sync_directory(wanted.target)
    all_, part = tmp_path / "all", tmp_path / "part"
    all_.mkdir()
    part.mkdir()
    with container(
        service.base, (wanted.target, all_, "rw"), (f"{wanted.target}/folder", part, "ro")
    ) as process:
        try:
            ends = (signal.SIGKILL, False), (signal.SIGKILL, True), (signal.SIGTERM, True)
            for how, alone in ends:  # the last case is a stopping container, which unmounts
                if alone:  # no service is running to notice the death
                    service.end()
                holder = service.holder(wanted.target)
                os.kill(holder, how)
                wait_gone(holder)
                assert bool(mounts_at(wanted.target)) == (how == signal.SIGKILL)
                if alone:
                    service.start()
                service.ask("attach", wanted, wait=60)
                assert len(mounts_at(wanted.target)) == 1
                inside = Path(f"/proc/{process.pid}/root")
                for path in (Path(wanted.target), inside / all_.relative_to("/")):
                    assert (path / "folder/file").read_text() == "kept"
                    (path / "new").write_text("x")
                part_inside = inside / part.relative_to("/")
                assert (part_inside / "file").read_text() == "kept"
                with pytest.raises(OSError, match="Read-only"):
                    (part_inside / "new").touch()
        finally:
            process.stdin.close()


@pytest.mark.full
def test_nested_mounts_are_restored_or_the_outer_mount_stays_dead(service, mount, tmp_path):
    outer, inner = mount(), mount()
    for name in ("host", "volume", "self", "memory", "folder", "gone"):
        Path(outer.target, name).mkdir()
    for name in ("source", "source/deep", "deep", "data", "part", "lost", "broken"):
        (tmp_path / name).mkdir()
    sources = {
        "data/host": tmp_path / "source",
        "data/host/deep": tmp_path / "deep",
        "data/volume": Path(inner.target),
        "data/self": Path(outer.target, "folder"),
    }
    for point, source in sources.items():
        (source / "name").write_text(point)
    sync_directory(outer.target)
    sync_directory(inner.target)
    with container(
        service.base,
        (outer.target, tmp_path / "data", "rw"),
        *((source, tmp_path / point, "ro") for point, source in sources.items()),
        (f"{outer.target}/gone", tmp_path / "broken", "rw"),
        (f"{outer.target}/folder", tmp_path / "part", "rw"),
        (outer.target, tmp_path / "lost", "rw"),
    ) as process:
        try:
            inside = Path(f"/proc/{process.pid}/root{tmp_path}")
            enter = ["nsenter", "-m", "-t", str(process.pid)]
            subprocess.run(
                [*enter, "mount", "-t", "tmpfs", "own", tmp_path / "lost/memory"], check=True
            )
            Path(outer.target, "gone").rmdir()
            Path(outer.target, "gone").symlink_to("/etc")
            sync_directory(outer.target)
            record = service.state / "nested.json"
            wait_until(lambda: record.exists() and "lost/memory" in record.read_text(), 60)

            service.end()
            for wanted in (outer, inner):
                holder = service.holder(wanted.target)
                servers = servers_of(holder)
                os.stat(wanted.target)
                for pid in (holder, *servers):
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                for pid in (holder, *servers):
                    wait_gone(pid)
            # mkdir always looks a name up again. That fails, and the kernel drops what is there.
            for name in ("host", "volume", "memory", "folder"):
                with contextlib.suppress(OSError):
                    Path(outer.target, name).mkdir()
            # On a slow machine the root's attributes have expired, and no name is looked up.
            dropped = f"{tmp_path}/lost/memory" not in {one.point for one in mounts(process.pid)}
            service.start()
            for wanted in (outer, inner):
                service.ask("attach", wanted, wait=120)

            for point in sources:
                assert (inside / point / "name").read_text() == point
                with pytest.raises(OSError, match="Read-only"):
                    (inside / point / "new").touch()
            assert (inside / "part/name").read_text() == "data/self"
            for dead in ("broken", "lost/memory") if dropped else ("broken",):
                with pytest.raises(OSError, match="not connected"):
                    (inside / dead / "new").touch()
            assert not [one for one in mounts() if one.point.startswith(f"{outer.target}/")]
        finally:
            process.stdin.close()


@pytest.mark.full
def test_a_restarted_service_finishes_interrupted_operations(service, mount):
    """The service is killed once before it has unmounted, and once before it has mounted."""
    going, coming = mount(), mount()
    service.ask("detach", coming.target)
    service.end()
    book = service.state / "mounts.json"
    value = json.loads(book.read_text())
    assert [*value["mounts"]] == [going.target]
    value["mounts"][coming.target] = {"mount": coming.to_json(), "since": 1.0, "leaving": False}
    value["mounts"][going.target]["leaving"] = True
    book.write_text(json.dumps(value))
    service.start()
    wait_until(lambda: mounts_at(coming.target) and not mounts_at(going.target), 60, service.log)
    service.ask("attach", coming)
    assert [m.target for m in service.ask("mounts")] == [coming.target]


@pytest.mark.full
def test_mounts_of_an_earlier_boot_are_forgotten(service, mount):
    wanted = mount()
    service.end()
    service.cluster.dfs("mount-service", "--unmount-all", *service.places())
    assert not mounts_at(wanted.target)
    book = service.state / "mounts.json"
    value = json.loads(book.read_text())
    value["mounts"][wanted.target] = {"mount": wanted.to_json(), "since": 1.0}
    value["boot"] = "another"
    book.write_text(json.dumps(value))
    service.start()
    assert service.ask("mounts") == []


def test_a_failed_mount_raises_the_matching_error_class(service):
    where = service.base / "refused"
    with pytest.raises(VolumeNotFound, match="no volume is named 'nobody'"):
        service.ask("attach", MountRequest("nobody", str(where)))
    where.mkdir(exist_ok=True)
    (where / "file").touch()
    with pytest.raises(ConfigError, match="is not empty"):
        service.ask("attach", MountRequest("nobody", str(where)))
    assert service.ask("mounts") == []
    assert not mounts_at(str(where))


@pytest.mark.full
def test_attach_waits_for_the_exclusive_user_of_a_volume(service, mount):
    wanted = mount(exclusive=True)
    other = MountRequest(wanted.volume, f"{wanted.target}-2", exclusive=True)
    # Depending on how soon it learns of the other client.
    with pytest.raises((InUse, DeadlineExceeded)):
        service.ask("attach", other, wait=5)
    assert not mounts_at(other.target)
    later = subprocess.Popen(
        ["curl", "-s", "--unix-socket", service.socket, "http://dfs/attach", "-d",
         json.dumps({**other.to_json(), "wait": 60})],
        stdout=subprocess.PIPE,
    )  # fmt: skip
    time.sleep(1)
    service.ask("detach", wanted.target)
    assert json.loads(later.communicate(timeout=60)[0]) == {}
    assert mounts_at(other.target)
    service.ask("detach", other.target)


@pytest.mark.full
def test_a_credential_is_never_exposed(service, mount):
    service.cluster.dfs("user", "add", "alice", "--admin", "--output", service.base / "alice.dfs")
    secret = (service.base / "alice.dfs").read_bytes()
    wanted = mount(credential=secret)
    (file,) = service.secrets.glob("*.dfs")
    assert {stat.S_IMODE(path.stat().st_mode) for path in service.secrets.iterdir()} == {0o600}
    assert file.read_bytes() == secret
    key = secret.splitlines()[2]
    for path in (*service.state.rglob("*"), service.base / "service.log"):
        assert not path.is_file() or key not in path.read_bytes()
    assert key not in Path(f"/proc/{service.holder(wanted.target)}/cmdline").read_bytes()
    service.ask("detach", wanted.target)
    assert not [*service.secrets.iterdir()]


def test_the_socket_is_for_its_owner_only(service):
    for path in (service.socket, service.plugin):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


# ------------------------------------------------------------------------------------- Docker


@pytest.fixture
def engine(service, tmp_path):
    """A Docker engine, which knows the service's plugin by the name `service.name`."""
    require("dockerd", "docker")
    e = Engine(tmp_path)
    try:
        e.start().make_image()
        yield e
    finally:
        e.close()


def test_the_plugin_serves_the_volume_calls_of_docker(service):
    """The test makes the same calls as an engine."""

    def call(name, **value):
        answer = service.call(f"/VolumeDriver.{name}", **value)
        assert answer.pop("Err") == "", answer
        return answer

    def refused(name, **value):
        return service.call(f"/VolumeDriver.{name}", **value)["Err"]

    assert service.call("/Plugin.Activate") == {"Implements": ["VolumeDriver"]}
    assert call("Capabilities") == {"Capabilities": {"Scope": "local"}}
    call("Create", Name="asked", Opts={"size": "1GiB"})
    (where,) = {call("Mount", Name="asked", ID=one)["Mountpoint"] for one in "ab"}
    assert os.statvfs(where).f_blocks * os.statvfs(where).f_bsize == 1 << 30
    Path(where, "file").write_text("kept")
    call("Unmount", Name="asked", ID="a")
    assert Path(call("Path", Name="asked")["Mountpoint"], "file").read_text() == "kept"
    service.end()
    service.start()
    (volume,) = call("List")["Volumes"]
    assert (volume["Name"], volume["Mountpoint"]) == ("asked", where)
    call("Unmount", Name="asked", ID="b")
    assert not mounts_at(where)
    assert call("Get", Name="asked")["Volume"]["Mountpoint"] == ""
    call("Remove", Name="asked")
    assert "no volume asked" in refused("Get", Name="asked")
    assert service.cluster.dfs("cat", "asked:/file").stdout == "kept"  # for other machines

    service.cluster.dfs("volume", "create", "known")
    assert "a different quota_bytes" in refused("Create", Name="known", Opts={"size": "1GiB"})
    call("Create", Name="known")
    call("Remove", Name="known")


@pytest.mark.full
def test_containers_share_a_volume_and_survive_process_kills(service, engine):
    docker, run = engine.docker, engine.run
    docker(
        "volume", "create", "-d", service.name, "-o", "mode=exclusive", "-o", "size=1GiB", "data"
    )
    run("--rm", "-vdata:/data", "ours", "sh", "-c", "echo first >> /data/log")  # sequentially
    assert run("--rm", "-vdata:/data", "ours", "cat", "/data/log").stdout == "first\n"
    where = service.state / "docker" / "data"
    assert not mounts_at(where)

    loop = "exec 3>>/data/$0; while sleep 0.1; do echo x >&3 || exit 1; done"
    for name in ("one", "two"):  # concurrently
        run("-d", f"--name={name}", "-vdata:/data", "ours", "sh", "-c", loop, name)
    service.end()
    size = (where / "one").stat().st_size
    wait_until(lambda: (where / "one").stat().st_size > size)
    docker("rm", "-f", "one")  # the engine retries until the service is back
    service.start()
    wait_until(lambda: "one" not in docker("ps", "-a").stdout)
    assert mounts_at(where)

    engine.kill()
    size = (where / "two").stat().st_size
    wait_until(lambda: (where / "two").stat().st_size > size)
    engine.start()  # ends the containers that it finds
    assert "data" in docker("volume", "ls").stdout
    wait_until(lambda: not mounts_at(where), 60, service.log())
    docker("start", "two")
    assert mounts_at(where)
    docker("rm", "-f", "two")
    assert not mounts_at(where)
    docker("volume", "rm", "data")
    assert service.cluster.dfs("cat", "data:/log").stdout == "first\n"


@pytest.mark.full
def test_a_target_refuses_local_writes_until_it_is_detached(service, mount):
    target = Path(mount().target)
    service.end()
    service.cluster.dfs("umount", "--force", target)
    with pytest.raises(PermissionError):
        (target / "local").touch()
    service.start().ask("detach", str(target))
    target.rmdir()


@pytest.mark.full
@pytest.mark.parametrize("exclusive", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_an_evicted_mount_stays_out_until_it_is_detached(service, mount, exclusive):
    wanted, dfs = mount(exclusive=exclusive), service.cluster.dfs

    def clients():
        return json.loads(dfs("client", "list", wanted.volume, "--json").stdout)

    dfs("client", "evict", clients()[0]["id"])
    wait_until(lambda: "evicted" in service.ask("mounts")[0].problem, 120, service.log)
    assert {client["mode"] for client in clients()} <= {"ro"}  # the report of the service
    with contextlib.suppress(DfsError):  # The unmount reports that changes may be lost.
        service.ask("detach", wanted.target)
    service.ask("attach", wanted, wait=60)
    (Path(wanted.target) / "file").write_text("content")
