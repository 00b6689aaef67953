"""Docker's plugin calls, on a fake machine."""

import json
from contextlib import asynccontextmanager

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.errors import ConfigError, InUse, InvalidArgument, NoQuorum, Unreachable
from dfs.mountservice.docker import DockerBackend, DockerPlugin, DockerVolumeList
from dfs.mountservice.dockervolume import parse
from tests.unit.mountservice.fake_machine import FakeMachine, keeping


class Engine:
    """Calls the plugin of a service."""

    def __init__(self, plugin, machine):
        self.plugin, self.machine = plugin, machine
        self.routes = plugin.routes()

    async def call(self, name, **value):
        answer = await self.routes["POST", f"/VolumeDriver.{name}"](value)
        assert answer.pop("Err") == ""
        return answer

    async def refused(self, name, **value):
        answer = await self.routes["POST", f"/VolumeDriver.{name}"](value)
        assert answer["Err"]
        return answer["Err"]


class Machine(FakeMachine):
    """A fake machine with a cluster and containers."""

    def __init__(self):
        super().__init__()
        self.volumes = set()
        self.containers = set()  # the targets that containers use

    async def create(self, wanted):
        await trio.lowlevel.checkpoint()
        self.volumes.add(wanted.name)

    async def seen(self, target):
        await trio.lowlevel.checkpoint()
        return target in self.containers


@pytest.fixture
def machine():
    return Machine()


@pytest.fixture
def serving(tmp_path, machine):
    """`async with serving(boot) as engine`: a service, until it is killed."""

    @asynccontextmanager
    async def start(boot="boot"):
        async with keeping(tmp_path / "mounts.json", machine, boot) as keeper:
            volumes = DockerVolumeList(tmp_path / "docker.json", boot)
            around = DockerBackend(machine.create, machine.seen)
            plugin = DockerPlugin(keeper, volumes, tmp_path / "docker", around, SystemClock())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(plugin.run)
                yield Engine(plugin, machine)
                nursery.cancel_scope.cancel()

    return start


async def test_a_volume_is_mounted_for_the_first_container_and_unmounted_after_the_last(
    serving, machine
):
    async with serving() as engine:
        await engine.call("Create", Name="photos", Opts={"mode": "exclusive", "noexec": ""})
        await engine.call("Create", Name="photos", Opts={"mode": "exclusive", "noexec": ""})
        assert "created with -o mode=exclusive" in await engine.refused(
            "Create", Name="photos", Opts={}
        )
        assert (await engine.call("Path", Name="photos"))["Mountpoint"] == ""
        where = (await engine.call("Mount", Name="photos", ID="a"))["Mountpoint"]
        assert machine.there == {where: ""}
    async with serving() as engine:
        assert (await engine.call("Mount", Name="photos", ID="b"))["Mountpoint"] == where
        assert (await engine.call("Path", Name="photos"))["Mountpoint"] == where
        machine.containers = {where}
        assert "in use by a container" in await engine.refused("Remove", Name="photos")
        for _ in range(2):
            await engine.call("Unmount", Name="photos", ID="a")
        machine.containers = set()
        assert machine.there
        await engine.call("Unmount", Name="photos", ID="b")
        assert (machine.there, machine.started) == ({}, [where])
        (volume,) = (await engine.call("List"))["Volumes"]
        assert volume["Name"] == "photos"
        assert volume["Status"] == {"volume": "photos", "mode": "exclusive", "containers": 0}
        await engine.call("Remove", Name="photos")
        assert "there is no volume photos" in await engine.refused("Get", Name="photos")


@pytest.mark.parametrize("error", [Unreachable, NoQuorum])
async def test_containers_wait_for_the_cluster_as_long_as_the_engine_does(serving, machine, error):
    began, start = trio.current_time(), machine.start

    async def start_after_outage(*args):
        if trio.current_time() < began + 90:
            raise error("the cluster is down")
        return await start(*args)

    async def fail(mount_id):
        assert "the cluster is down" in await engine.refused("Mount", Name="v", ID=mount_id)

    machine.start = start_after_outage
    async with serving() as engine:
        await engine.call("Create", Name="v")
        async with trio.open_nursery() as nursery:
            for mount_id in "abc":
                nursery.start_soon(fail, mount_id)
        assert trio.current_time() - began < 60
        where = (await engine.call("Mount", Name="v", ID="d"))["Mountpoint"]
        assert machine.there == {where: ""}


async def test_mounts_that_the_engine_forgot_are_unmounted_when_it_starts(serving, machine):
    async with serving() as engine:
        where = {}
        for name in ("dead", "alive", "new"):
            await engine.call("Create", Name=name)
            where[name] = (await engine.call("Mount", Name=name, ID="before"))["Mountpoint"]
        machine.containers = {where["alive"]}
        assert (await engine.routes["POST", "/Plugin.Activate"]({}))["Implements"] == [
            "VolumeDriver"
        ]
        await engine.call("Mount", Name="new", ID="after")
        await trio.sleep(20)
        assert set(machine.there) == {where["alive"], where["new"]}
        machine.containers = set()
        await engine.call("Unmount", Name="new", ID="after")
        await engine.call("Unmount", Name="alive", ID="before")
        assert machine.there == {}


async def test_calls_with_one_id_are_counted_as_in_docker_cp(serving, machine):
    async with serving() as engine:
        await engine.call("Create", Name="v")
        for _ in range(3):
            await engine.call("Mount", Name="v", ID="a")
        await engine.call("Unmount", Name="v", ID="a")
    async with serving() as engine:
        await engine.call("Unmount", Name="v", ID="a")
        await trio.sleep(600)
        assert (await engine.call("Get", Name="v"))["Volume"]["Status"]["containers"] == 1
        assert machine.there
        await engine.call("Unmount", Name="v", ID="a")
        assert machine.there == {}


async def test_a_call_that_the_engine_repeats_after_a_crash_is_counted_once(serving, machine):
    async with serving() as engine:
        await engine.call("Create", Name="v")
        await engine.call("Mount", Name="v", ID="a")
        with trio.move_on_after(0.005):  # The service dies while it probes the mount.
            await engine.call("Mount", Name="v", ID="b")
    async with serving() as engine:
        await engine.call("Mount", Name="v", ID="b")
        for mount_id in "ab":
            await engine.call("Unmount", Name="v", ID=mount_id)
        assert machine.there == {}


async def test_a_new_engine_that_reuses_an_id_needs_one_unmount(serving, machine):
    async with serving() as engine:
        await engine.call("Create", Name="v")
        await engine.call("Mount", Name="v", ID="a")
        await engine.routes["POST", "/Plugin.Activate"]({})
        await engine.call("Mount", Name="v", ID="a")
        await trio.sleep(20)
        assert machine.there
        await engine.call("Unmount", Name="v", ID="a")
        assert machine.there == {}


async def test_a_mount_that_a_container_has_outlasts_its_last_unmount(serving, machine):
    async with serving() as engine:
        await engine.call("Create", Name="v")
        machine.containers = {(await engine.call("Mount", Name="v", ID="a"))["Mountpoint"]}
        await engine.call("Unmount", Name="v", ID="a")
    async with serving() as engine:
        await trio.sleep(60)
        assert "in use by a container" in await engine.refused("Remove", Name="v")
        assert machine.there
        machine.containers = set()
        await trio.sleep(10)
        assert machine.there == {}


async def test_a_busy_volume_is_unmounted_later(serving, machine):
    async with serving() as engine:
        await engine.call("Create", Name="photos")
        await engine.call("Mount", Name="photos", ID="a")
        machine.busy = [InUse("a shell is in it")] * 4
        await engine.call("Unmount", Name="photos", ID="a")
        assert machine.there
        await trio.sleep(30)
        assert machine.there == {}


async def test_a_mount_that_was_never_released_does_not_block_volume_removal(serving, machine):
    async with serving() as engine:
        await engine.call("Create", Name="photos")
        await engine.call("Mount", Name="photos", ID="a")
        await engine.call("Remove", Name="photos")
        assert machine.there == {}


async def test_a_mount_that_fails_leaves_no_id(serving, machine):
    async with serving() as engine:
        await engine.call("Create", Name="photos")
        machine.refuse = [NoQuorum("two nodes are silent")] * 100
        assert "silent" in await engine.refused("Mount", Name="photos", ID="a")
        await engine.call("Remove", Name="photos")


async def test_volumes_survive_a_reboot_and_mounts_do_not(serving, machine):
    async with serving() as engine:
        await engine.call("Create", Name="photos")
        await engine.call("Mount", Name="photos", ID="a")
    machine.there.clear()
    async with serving("next boot") as engine:
        assert (await engine.call("Get", Name="photos"))["Volume"]["Mountpoint"] == ""
        await engine.call("Mount", Name="photos", ID="b")
        await engine.call("Unmount", Name="photos", ID="b")
        assert machine.there == {}


async def test_removal_forgets_only_the_name_even_of_a_volume_that_release_0_7_owned(
    serving, machine, tmp_path
):
    machine.volumes = {"old"}
    old = {"options": {}, "created": "2026-01-01T00:00:00+00:00", "ids": []}
    listed = {"format": 1, "boot": "boot", "volumes": {"old": old}, "receipts": {"old": "00@host"}}
    (tmp_path / "docker.json").write_text(json.dumps(listed))
    async with serving() as engine:
        await engine.call("Create", Name="new")
        assert json.loads((tmp_path / "docker.json").read_text())["volumes"]["old"] == old
        for name in ("old", "new"):
            await engine.call("Remove", Name=name)
    async with serving() as engine:
        assert (await engine.call("List"))["Volumes"] == []
    assert machine.volumes == {"old", "new"}


async def test_a_volume_that_could_never_be_mounted_is_not_created(serving, machine):
    async with serving() as engine:
        for options in ({"mode": "exclusive", "ro": ""}, {"mode": "read-only", "exclusive": ""}):
            assert "read-only" in await engine.refused("Create", Name="photos", Opts=options)
    assert not machine.volumes


def test_volume_options_are_parsed():
    wanted = parse(
        "photos", {"size": "10GiB", "files": "100", "noexec": "", "gid": "7", "acls": "false"}
    )
    assert wanted.params == {"quota_bytes": 10 << 30, "quota_inodes": 100}
    assert wanted.options == ("noexec", "gid=7", "no-acls")
    assert wanted.mount("/m").volume == "photos"
    assert parse("photos", {"mode": "read-only"}).mount("/m").read_only
    assert parse("x", {"volume": "photos:/a"}).volume == "photos:/a"
    assert len(parse("f" * 64, {}).volume) < 64


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("../etc", {}, "not a valid volume name"),
        ("photos", {"size": "much"}, "not a size: write a size such as"),
        ("photos", {"mode": "fast"}, "the modes are shared, exclusive, read-only"),
        (
            "photos",
            {"colour": "red"},
            "no option colour=red; the options are .*; the Docker options are size",
        ),
    ],
)
def test_invalid_input_is_reported(name, options, expected):
    with pytest.raises(InvalidArgument, match=expected):
        parse(name, options)


def test_an_unreadable_list_of_volumes_is_not_overwritten(tmp_path):
    (tmp_path / "docker.json").write_text("{")
    with pytest.raises(ConfigError, match="create them again"):
        DockerVolumeList(tmp_path / "docker.json")


async def test_a_container_that_died_with_the_engine_does_not_outlast_a_restarted_one(
    serving, machine
):
    async with serving() as engine:
        await engine.call("Create", Name="v")
        for mount_id in ("dead", "restarted"):
            await engine.call("Mount", Name="v", ID=mount_id)
        await engine.routes["POST", "/Plugin.Activate"]({})
        machine.containers = {(await engine.call("Mount", Name="v", ID="restarted"))["Mountpoint"]}
        await trio.sleep(20)
        machine.containers = set()
        await engine.call("Unmount", Name="v", ID="restarted")
        assert machine.there == {}


async def test_a_restarted_plugin_knows_the_ids_from_before_the_engine(serving, machine):
    async with serving() as engine:
        await engine.call("Create", Name="v")
        await engine.call("Mount", Name="v", ID="a")
        await engine.routes["POST", "/Plugin.Activate"]({})
    async with serving() as engine:
        await engine.call("Mount", Name="v", ID="a")
        await engine.call("Unmount", Name="v", ID="a")
        assert machine.there == {}


def delay_unmount(machine, slow_target, seconds):
    """A block volume stays mounted until its cached writes are stored."""
    end = machine.end
    until = trio.current_time() + seconds

    async def end_slowly(target):
        if target == slow_target:
            await trio.sleep_until(until)
        await end(target)

    machine.end = end_slowly


@pytest.mark.parametrize(("delay", "in_time"), [(55, True), (140, False)])
async def test_a_slow_mount_stays_exactly_if_the_engine_was_told_so(
    serving, machine, delay, in_time
):
    async with serving() as engine:
        await engine.call("Create", Name="v")
        where = (await engine.call("Mount", Name="v", ID="a"))["Mountpoint"]
        delay_unmount(machine, where, 60 + delay)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: engine.call("Unmount", Name="v", ID="a"))
            await trio.sleep(60)
            ask = engine.call if in_time else engine.refused
            await ask("Mount", Name="v", ID="b")
        await trio.sleep(120)  # The container may wait for further volumes.
        assert bool(machine.there) == in_time


async def test_an_unmount_that_waits_does_not_keep_other_volumes_mounted(serving, machine):
    async with serving() as engine:
        for name in "ab":
            await engine.call("Create", Name=name)
            machine.containers.add((await engine.call("Mount", Name=name, ID="c"))["Mountpoint"])
            await engine.call("Unmount", Name=name, ID="c")
        slow = min(machine.containers)
        delay_unmount(machine, slow, 200)
        machine.containers = set()
        await trio.sleep(30)
        assert list(machine.there) == [slow]
