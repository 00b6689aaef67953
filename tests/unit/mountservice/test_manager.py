"""The mount manager maintains the requested mounts, on a fake machine."""

import json

import pytest
import trio
import trio.lowlevel

from dfs.errors import (
    AlreadyExists,
    ConfigError,
    DeadlineExceeded,
    DfsError,
    Forbidden,
    InUse,
    InvalidArgument,
    NoQuorum,
    NotFound,
)
from dfs.mountservice.machine import GONE
from dfs.mountservice.mount import MountRequest
from dfs.mountservice.mount_list import MountList, MountListEntry
from dfs.mountservice.service import MountApi
from tests.unit.mountservice.fake_machine import FakeMachine, keeping


@pytest.fixture
def machine():
    return FakeMachine()


@pytest.fixture
def book(tmp_path):
    return tmp_path / "mounts.json"


MOUNT = MountRequest("photos", "/m/photos", options=["noexec"])


async def test_targets_are_released_after_a_reboot_a_failure_and_a_detach(book, machine):
    MountList(book, "an earlier boot").put("/old", MountListEntry(MOUNT, 0.0))
    machine.refuse.append(NoQuorum("down"))
    async with keeping(book, machine) as keeper:
        with pytest.raises(NoQuorum):
            await keeper.attach(MountRequest("photos", "/failed"), 30)
        await keeper.attach(MOUNT, 30)
        assert machine.released == ["/old", "/failed"]
        await keeper.detach(MOUNT.target, 30)
        assert machine.released[2:] == [MOUNT.target]


@pytest.mark.parametrize("dies", [False, True])
async def test_a_fenced_mount_is_replaced_only_on_request(book, machine, dies):
    async with keeping(book, machine) as keeper:
        await keeper.attach(MOUNT, 30)
        machine.fence(MOUNT.target, "a conflict")
        (status,) = keeper.mounts()
        assert status.fenced
        assert status.problem.endswith("restart the containers that have it: a conflict")
        if dies:
            machine.die(MOUNT.target)
        await trio.sleep(30)
    async with keeping(book, machine) as keeper:
        await trio.sleep(30)
        assert len(machine.started) == 1
        await MountApi(keeper).reattach({"target": MOUNT.target})
        assert len(machine.started) == 2
        assert keeper.mounts()[0].healthy
        with pytest.raises(NotFound):
            await keeper.reattach("/m/other", 30)


async def test_concurrent_equal_requests_create_one_mount(book, machine):
    async with keeping(book, machine) as keeper:
        async with trio.open_nursery() as nursery:
            for _ in range(9):
                nursery.start_soon(keeper.attach, MOUNT, 30)
        assert machine.started == [MOUNT.target]
        with pytest.raises(AlreadyExists, match="differs in volume, options"):
            await keeper.attach(MountRequest("other", MOUNT.target), 30)
        await keeper.detach(MOUNT.target, 30)
        await keeper.detach(MOUNT.target, 30)
        assert (keeper.mounts(), machine.there) == ([], {})


async def test_a_link_leads_to_the_same_target(book, machine):
    async with keeping(book, machine) as keeper:
        await keeper.attach(MountRequest("photos", "/link/m"), 30)
        await keeper.attach(MountRequest("photos", "/real/m"), 30)
        assert machine.started == ["/real/m"]
        assert [m.target for m in keeper.mounts()] == ["/link/m"]


async def test_attach_retries_only_while_the_volume_is_in_use(book, machine):
    async with keeping(book, machine) as keeper:
        machine.refuse = [InUse("by node2"), InUse("by node2")]
        await keeper.attach(MOUNT, 30)
        assert len(machine.started) == 3
        await keeper.detach(MOUNT.target, 30)
        machine.refuse = [InUse("by node2")] * 9
        with pytest.raises(InUse, match="node2"):
            await keeper.attach(MOUNT, 10)
        machine.refuse = [NoQuorum("two nodes are silent")]
        with pytest.raises(NoQuorum):
            await keeper.attach(MOUNT, 30)
        assert keeper.mounts() == []
        machine.took = 60
        with pytest.raises(DeadlineExceeded):
            await keeper.attach(MOUNT, 10)
        assert json.loads(book.read_text())["mounts"] == {}


async def test_a_dead_mount_is_restarted_as_soon_as_possible(book, machine):
    async with keeping(book, machine) as keeper:
        await keeper.attach(MOUNT, 30)
        await trio.sleep(100)
        machine.refuse = [NoQuorum("silence")] * 5
        machine.die(MOUNT.target)
        await trio.sleep(3)
        (mounted,) = keeper.mounts()
        assert mounted.problem == "silence"
        await trio.sleep(60)
        assert keeper.mounts()[0].healthy
        assert len(machine.started) == 7
        machine.there[MOUNT.target] = "it does not answer"
        await trio.sleep(11)
        assert not keeper.mounts()[0].healthy
        assert len(machine.started) == 7


async def test_a_target_has_one_watcher_however_often_it_is_used(book, machine):
    async with keeping(book, machine) as keeper:
        for _ in range(5):
            await keeper.attach(MOUNT, 30)
            await trio.sleep(1)
            await keeper.detach(MOUNT.target, 30)
        await keeper.attach(MOUNT, 30)
        await trio.sleep(30)
        assert len(keeper._nursery.child_tasks) == 1


async def test_a_busy_mount_stays_and_a_lost_one_is_reported_once(book, machine):
    async with keeping(book, machine) as keeper:
        await keeper.attach(MOUNT, 30)
        machine.busy = [InUse("a shell is in it")]
        with pytest.raises(InUse, match="shell"):
            await keeper.detach(MOUNT.target, 30)
        assert not json.loads(book.read_text())["mounts"][MOUNT.target]["leaving"]

        machine.busy = [DfsError("is unmounted, but what was written last is lost")]
        machine.there[MOUNT.target] = GONE
        with pytest.raises(DfsError, match="lost"):
            await keeper.detach(MOUNT.target, 30)
        assert keeper.mounts() == []
        await keeper.detach(MOUNT.target, 30)


async def test_a_restarted_service_takes_over_the_mounts(book, machine):
    other = MountRequest("music", "/m/music")
    async with keeping(book, machine) as keeper:
        await keeper.attach(MOUNT, 30)
        await keeper.attach(other, 30)
    value = json.loads(book.read_text())
    value["mounts"][other.target]["leaving"] = True
    book.write_text(json.dumps(value))
    machine.die(MOUNT.target)
    async with keeping(book, machine) as keeper:
        await trio.sleep(20)
        assert machine.there == {MOUNT.target: ""}
        assert [m.volume for m in keeper.mounts()] == ["photos"]
    async with keeping(book, machine, boot="next") as keeper:
        assert keeper.mounts() == []


async def test_a_mount_that_the_last_service_began_is_waited_for(book, machine):
    async with keeping(book, machine) as keeper:
        await keeper.attach(MOUNT, 30)
    machine.there.clear()
    async with keeping(book, machine) as keeper, trio.open_nursery() as nursery:
        nursery.start_soon(keeper.attach, MOUNT, 30)
        await trio.sleep(5)
        machine.there[MOUNT.target] = ""
    assert machine.started == [MOUNT.target]


async def test_credentials_are_kept_apart(book, machine):
    async with keeping(book, machine) as keeper:
        await keeper.attach(MountRequest("photos", "/m", credential=b"SECRET"), 30)
        await keeper.attach(MountRequest("photos", "/m", credential=b"NEWER"), 30)
        assert machine.secrets == {"/m": b"NEWER"}
        assert "SECRET" not in book.read_text()
        with pytest.raises(AlreadyExists, match="credential"):
            await keeper.attach(MountRequest("photos", "/m"), 30)
        await keeper.detach("/m", 30)
        assert machine.secrets == {}


@pytest.mark.parametrize("text", ["", "{", "[]", '{"format": 1}', '{"format": 2, "boot": "x"}'])
def test_an_unreadable_state_file_is_not_overwritten(book, text):
    book.write_text(text)
    with pytest.raises(ConfigError, match=r"unreadable|upgrade dfs"):
        MountList(book, "boot")
    assert book.read_text() == text


async def test_a_copy_has_the_options_and_the_credential_of_its_source(book, machine):
    async with keeping(book, machine) as keeper:
        await keeper.attach(MountRequest("v", "/a", read_only=True, credential=b"pem", group=1), 30)
        await keeper.attach(MountRequest("w", "/exclusive", exclusive=True), 30)
        copy, request = MountApi(keeper).attach_copy, {"source": "/a", "target": "/b", "group": 0}
        for change, error in [
            ({"source": "/nowhere"}, NotFound),
            ({"source": "/exclusive"}, InUse),
            ({"target": "relative"}, InvalidArgument),
            ({"group": True}, InvalidArgument),
            ({"read_only": False}, InvalidArgument),
        ]:
            with pytest.raises(error):
                await copy(request | change)
        await copy(request)
        await keeper.detach("/a", 30)
        assert keeper.mounts()[0].options == ("ro", "gid=0")
        assert machine.secrets == {"/b": b"pem"}


async def test_a_call_waits_for_an_attach_that_has_waited_for_a_detach(book, machine):
    async with keeping(book, machine) as keeper:
        await keeper.attach(MOUNT, 30)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keeper.detach, MOUNT.target, 30)
            await trio.sleep(0.05)  # the unmount takes 0.1 s
            nursery.start_soon(keeper.attach, MOUNT, 30)
            await trio.sleep(0.5)  # the mount takes 1 s
            await keeper.detach(MOUNT.target, 30)
        assert not machine.there
        assert not keeper.mounts()
        assert not keeper._locks


async def test_a_first_mount_that_waits_for_another_node_is_not_refused(book, machine):
    machine.refuse += [InUse("elsewhere")] * 3
    async with keeping(book, machine) as keeper, trio.open_nursery() as nursery:
        nursery.start_soon(keeper.attach, MOUNT, 60)
        await trio.sleep(5)
        assert keeper.mounts()[0].problem == "elsewhere"
        assert keeper.refusal(MOUNT.target) == ""


@pytest.mark.parametrize(
    ("error", "refusal", "recovery"),
    [(InUse("why"), "why", 0), (Forbidden("why"), "why", 40), (NoQuorum("down"), "", 0)],
)
async def test_a_dead_mount_is_refused_unless_it_only_waits(
    book, machine, error, refusal, recovery
):
    async with keeping(book, machine) as keeper:
        await keeper.attach(MOUNT, 30)
        machine.refuse += [error] * 100
        machine.die(MOUNT.target)
        await trio.sleep(60)
        assert keeper.refusal(MOUNT.target) == refusal
        assert keeper.recovery_time(MOUNT.target) == recovery
        machine.refuse.clear()
        await trio.sleep(60)
        assert keeper.refusal(MOUNT.target) == ""
