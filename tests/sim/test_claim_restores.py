"""Claims that are filled from backups and from history, by the driver and the backup pod."""

import contextlib
import itertools
from collections import defaultdict
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock

import pytest
import trio

from dfs.admin.backups import documents
from dfs.admin.backups.age import AgeIdentities
from dfs.client.history.timespec import exact_name
from dfs.client.opening import open_volume
from dfs.client.registry import SEALED_KEY, Registry, open_registry
from dfs.client.snapshots import clone_volume, create_snapshot
from dfs.cluster.map import CHUNK
from dfs.csi.claims import persistent_volumes
from dfs.csi.named_locks import NamedLocks
from dfs.csi.protocol import CLASSES
from dfs.csi.refusal import Refused, as_refusal
from dfs.csi.requests import CLAIM as CLAIM_PARAMETERS
from dfs.csi.restores import orders, worker
from dfs.csi.restores.annotations import RestoreAnnotations
from dfs.csi.restores.bindings import record_bindings
from dfs.csi.restores.filling import ClaimRestores
from dfs.csi.restores.orders import OrderTable, RestoreOrder, RestoreReport, RestoreTask
from dfs.csi.restores.staging import ClaimStaging
from dfs.csi.restores.tenures import all_tenures
from dfs.csi.restores.worker import DueOrders, RestoreWorker
from dfs.csi.volumes import VolumeController
from dfs.errors import DfsError, Unreachable, VolumeNotFound
from dfs.testing.simulator.object_store import MemoryStore
from tests.unit.admin.backups.cluster_site import cluster, make_target
from tests.unit.client.backup.streams import chunks_of

pytestmark = pytest.mark.full

FOLDER = "memory/all"
GIB = 1 << 30
WRITER = {"mount": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
BLOCK = {"csi.storage.k8s.io/fstype": "ext4"}
GOLDEN = Path(__file__).parents[1] / "data" / "claim-orders-v1"


class Kubernetes:
    """The claims and events of a cluster, and its provisioner."""

    def __init__(self, site, folder):
        self.site = site
        self.keys = site.target.keys
        self.claims = {}
        self.bound = {}  # claim by volume handle
        self.events = defaultdict(list)
        self.is_reachable = True
        self.restores = ClaimRestores(self, folder)
        self._requests = {}
        self._numbers = itertools.count()

    async def read(self, claim):
        if not self.is_reachable:
            raise Unreachable("the API server is down")
        return self.claims.get(claim)

    async def bindings(self):
        return [(handle, claim, 0, True) for handle, claim in self.bound.items()]

    async def notify(self, claim, reason, message, *, is_warning):
        self.events[claim].append((reason, message))

    def apply(self, claim, /, size=GIB, parameters=(), fields=(), **annotations):
        uid = self.site.volumes.cluster.random.randbytes(8).hex()
        self.claims[claim] = (uid, self.site.world.clock.time_ns(), {})
        self.annotate(claim, **annotations)
        self._requests[claim] = CLASSES["CreateVolumeRequest"](
            name=f"pvc-{uid}",
            capacity_range={"required_bytes": size},
            volume_capabilities=[WRITER],
            parameters=dict(
                zip(CLAIM_PARAMETERS, claim.split("/"), strict=True), **dict(parameters)
            ),
            **dict(fields),
        )

    def annotate(self, claim, /, **annotations):
        uid, created, _ = self.claims[claim]
        names = {f"csi.dfs/restore-{key}": text for key, text in annotations.items()}
        self.claims[claim] = (uid, created, names)

    def controller(self):
        return VolumeController(Path(), NamedLocks(), restores=self.restores)

    async def call(self, claim):
        """Return the new volume's name, or the refusal."""
        try:
            volume = (await self.controller().create_volume(self._requests[claim]))["volume"]
        except (DfsError, Refused) as e:
            return as_refusal(e)
        self.bound[volume["volume_id"]] = claim
        return volume["volume_id"].partition("@")[0]

    async def provision(self, claim, attempts=8):
        for _ in range(attempts):
            if isinstance(outcome := await self.call(claim), str):
                break
            await trio.sleep(10)
        return outcome

    async def create(self, claim, /, *files, **options):
        self.apply(claim, **options)
        name = await self.provision(claim)
        assert isinstance(name, str), name
        for file in files:
            await self.site.change(name, file.encode())
        return name

    async def contents(self, claim, /, **options):
        return await self.files(await self.create(claim, **options))

    async def refusal(self, claim, /, **options):
        """Return why a new claim stays pending, and check that it has no volume."""
        self.apply(claim, **options)
        refused = await self.provision(claim, attempts=3)
        assert isinstance(refused, Refused)
        assert self._requests[claim].name not in await self.names()
        return str(refused)

    async def delete(self, claim, *, retain=False):
        self.claims.pop(claim, None)
        (handle,) = (handle for handle, owner in self.bound.items() if owner == claim)
        del self.bound[handle]
        if not retain:
            await self.controller().delete_volume(CLASSES["DeleteVolumeRequest"](volume_id=handle))

    async def files(self, volume):
        world = self.site.world
        async with open_volume(world.connect("reader"), volume, mode="ro") as opened:
            return await opened.list()

    async def names(self):
        return [info.name for info in await self.site.volumes.list()]

    def open_folder(self, folder):
        return self.site.target.stores.get(folder.removeprefix("memory/")) or MemoryStore()

    async def fill_claims(self, **options):
        """Do what one `dfs backup fill-claims` does."""
        connection = self.site.world.connect(f"backup{next(self._numbers)}")
        with contextlib.closing(connection.rpc):
            await DueOrders(connection, timeout=10).wait()
            async with open_registry(connection) as volumes:
                chunks = partial(chunks_of, connection)
                await RestoreWorker(
                    volumes, chunks, lambda: self.keys, open_folder=self.open_folder
                ).run(**options)

    async def backup_pod(self):
        while True:
            await self.fill_claims()


@pytest.fixture
def target(monkeypatch, tmp_path):
    return make_target(monkeypatch, tmp_path)


@pytest.fixture
def installed(monkeypatch, target):
    @contextlib.asynccontextmanager
    async def install(seed, *, folder="", has_pod=True):
        async with cluster(target, seed) as site, trio.open_nursery() as nursery:
            registry = lambda *_: open_registry(site.world.connect("driver"))  # noqa: E731
            monkeypatch.setattr("dfs.csi.volumes.registry", registry)
            kubernetes = Kubernetes(site, folder)
            if has_pod:
                nursery.start_soon(kubernetes.backup_pod)
            yield kubernetes
            nursery.cancel_scope.cancel()

    return install


async def back_up(k8s):
    if not await k8s.site.policies.all():
        await k8s.site.add_policy()
    await trio.sleep(5)
    outcome = await k8s.site.back_up()
    assert not outcome.error
    await trio.sleep(5)
    return outcome.name


async def lose_a_cluster(installed):
    async with installed(1) as k8s:
        name = await k8s.create("shop/data", "old", size=2 * GIB)
        await k8s.create("bank/data", "money")
        await k8s.create("shop/gone", "junk")
        first = await back_up(k8s)
        await k8s.site.change(name, b"new")
        await k8s.delete("shop/gone")
        await back_up(k8s)
        return first


async def test_a_rebuilt_cluster_fills_each_claim_from_its_own_backup(installed):
    await lose_a_cluster(installed)
    async with installed(2, folder=FOLDER) as k8s:
        name = await k8s.create("shop/data")
        assert await k8s.files(name) == ["new", "old"]
        assert (await k8s.site.volumes.find(name)).params["quota_bytes"] == 2 * GIB
        assert await k8s.call("shop/data") == name
        assert k8s.events["shop/data"][-1][0] == "Restored"
        name = await k8s.create("bank/data", size=3 * GIB)
        assert await k8s.files(name) == ["money"]
        assert (await k8s.site.volumes.find(name)).params["quota_bytes"] == 3 * GIB
        assert await k8s.contents("other/data") == []
        assert k8s.events["other/data"][-1][0] == "NotRestored"

        before = await k8s.names()
        await k8s.delete("shop/data")
        assert len(await k8s.names()) == len(before) - 1
        assert await k8s.contents("shop/data") == ["new", "old"]  # after a failed Helm release
        await trio.sleep(30)
        assert await OrderTable(k8s.site.volumes.cluster, timeout=10).volumes() == []


async def test_a_folder_without_backups_empties_no_claim(installed):
    async with installed(1) as k8s:
        await k8s.site.add_policy()
    async with installed(2, folder=FOLDER) as k8s:
        assert "no complete backup" in await k8s.refusal("shop/data")


async def test_a_waiting_claim_outlasts_the_option_and_its_backups(installed, target):
    await lose_a_cluster(installed)
    _damage_all(target, "volumes/")
    async with installed(2, folder=FOLDER) as k8s:
        k8s.apply("shop/gone")
        await k8s.provision("shop/gone", attempts=2)
        k8s.restores = ClaimRestores(k8s)
        assert "damaged" in str(await k8s.provision("shop/gone", attempts=2))


async def test_a_claim_whose_backups_expire_while_it_waits_does_not_start_empty(installed, target):
    await lose_a_cluster(installed)
    async with installed(2, folder=FOLDER) as k8s:
        _damage_first_backups(target)
        await k8s.refusal("shop/data")
        await k8s.site.add_policy(adopt=True, keep=1)
        for _ in range(2):
            await back_up(k8s)
        assert "have expired" in str(await k8s.provision("shop/data", attempts=20))


async def test_a_second_loss_keeps_the_claims_that_were_not_yet_applied_again(installed):
    await lose_a_cluster(installed)
    async with installed(2, folder=FOLDER) as k8s:
        await k8s.create("shop/data", "later")
        await k8s.site.add_policy(adopt=True)
        await back_up(k8s)
    async with installed(3, folder=FOLDER) as k8s:
        assert await k8s.contents("shop/data") == ["later", "new", "old"]
        assert await k8s.contents("bank/data") == ["money"]


async def test_unchanged_annotations_and_data_sources_yield_to_the_claims_own_backup(installed):
    async with installed(1) as k8s:
        await k8s.create("shop/data", "old")
        await back_up(k8s)
        await k8s.create("shop/copy", "own", claim="data", backup="latest")
        source = {"volume_content_source": {"volume": {"volume_id": next(iter(k8s.bound))}}}
        await k8s.create("shop/clone", "own", fields=source)
        await back_up(k8s)
    async with installed(2, folder=FOLDER) as k8s:
        assert await k8s.contents("shop/copy", claim="data", backup="latest") == ["old", "own"]
        assert await k8s.contents("shop/clone", fields=source) == ["old", "own"]


async def test_changed_annotations_decide_in_a_rebuilt_cluster(installed):
    first = await lose_a_cluster(installed)
    async with installed(2, folder=FOLDER) as k8s:
        assert await k8s.contents("shop/data", backup=first) == ["old"]
        assert await k8s.contents("bank/data", backup="none") == []


async def test_a_claim_names_a_backup_of_a_claim_that_was_deleted_and_created_again(installed):
    async with installed(1) as k8s:
        name = await k8s.create("shop/data", "one")
        first = await back_up(k8s)
        then = exact_name(k8s.site.world.clock.time_ns())
        await k8s.site.change(name, b"two")
        await back_up(k8s)
        await k8s.delete("shop/data", retain=True)
        assert await k8s.contents("shop/data", backup="latest") == ["one", "two"]
        await k8s.delete("shop/data")
        await k8s.create("shop/data", "three")
        await back_up(k8s)
        assert await k8s.contents("shop/a", claim="data", backup=first) == ["one"]
        assert await k8s.contents("shop/b", claim="data", backup=then) == ["one"]
        assert await k8s.contents("shop/c", claim="data", backup="latest") == ["three"]
        assert "has no backup" in await k8s.refusal("shop/d", claim="data", backup="1 year ago")


async def test_a_claim_names_a_past_time_and_needs_no_backup_pod(installed):
    async with installed(1, has_pod=False) as k8s:
        name = await k8s.create("shop/data", "good")
        await create_snapshot(k8s.site.volumes, name)
        await trio.sleep(120)
        await k8s.site.change(name, b"bad")
        await create_snapshot(k8s.site.volumes, name)
        k8s.apply("shop/then", claim="data", time="1 minute ago")
        await trio.sleep(300)  # The time counts from the claim's creation.
        restored = await k8s.provision("shop/then")
        assert await k8s.files(restored) == ["good"]
        assert await k8s.call("shop/then") == restored
        assert "exists" in await k8s.refusal("shop/early", claim="data", time="1 year ago")


@pytest.mark.parametrize("kind", ["time", "backup"])
async def test_no_claim_reads_the_data_of_another_namespace(installed, kind):
    async with installed(1) as k8s:
        name = await k8s.create("bank/data", "money")
        await record_bindings(k8s.site.volumes, k8s)
        await create_snapshot(k8s.site.volumes, name)
        await back_up(k8s)
        state = {kind: "now"}
        await k8s.refusal("shop/data", **state)
        for source in ("data", name, "bank/data", "../bank/data", "bank.data"):
            await k8s.refusal("shop/copy", claim=source, **state)

        then = {kind: exact_name(k8s.site.world.clock.time_ns())}
        await trio.sleep(1)
        (handle,) = k8s.bound
        k8s.bound[handle] = "vault/moved"
        await record_bindings(k8s.site.volumes, k8s)
        await trio.sleep(2)
        await k8s.refusal("vault/copy", claim="moved", **state)
        await k8s.site.change(name, b"gold")
        await create_snapshot(k8s.site.volumes, name)
        await back_up(k8s)
        assert await k8s.contents("bank/copy", claim="data", **then) == ["money"]
        if kind == "backup":
            assert await k8s.contents("bank/last", claim="data", **state) == ["money"]
        else:
            await k8s.refusal("bank/last", claim="data", **state)
        assert await k8s.contents("vault/copy", claim="moved", **state) == ["gold", "money"]


@pytest.mark.parametrize("how", ["rebound", "cloned", "shared", "deleted"])
async def test_a_claim_gets_the_volume_that_it_last_had_and_no_retained_one(installed, how):
    async with installed(1) as k8s:
        first = await k8s.create("shop/data", "first")
        await create_snapshot(k8s.site.volumes, first)
        await back_up(k8s)
        await k8s.delete("shop/data", retain=True)
        used = await k8s.create("shop/data", "second")
        if how == "shared":
            k8s.bound[used] = "reports/view"
        elif how != "deleted":
            await k8s.delete("shop/data", retain=True)
            used = first
            if how == "cloned":
                used = (await clone_volume(k8s.site.volumes, first, "repaired")).name
            k8s.bound[used] = "shop/data"
        await record_bindings(k8s.site.volumes, k8s)
        await k8s.site.change(used, b"last")
        await back_up(k8s)
        await k8s.delete("shop/data", retain=how != "deleted")
        await back_up(k8s)
        assert "last" in await k8s.contents("shop/a", claim="data", backup="latest")
        if how == "deleted":
            assert "exists" in await k8s.refusal("shop/b", claim="data", time="now")
        if how in ("rebound", "shared"):
            manifests = persistent_volumes(await k8s.site.volumes.list(), "dfs", "", print)
            assert used in [manifest["metadata"]["name"] for manifest in manifests]
    async with installed(2, folder=FOLDER) as k8s:
        assert "last" in await k8s.contents("shop/data")


async def test_a_restore_leaves_a_volume_alone_that_is_called_like_its_staging_volume(installed):
    await lose_a_cluster(installed)
    async with installed(2, folder=FOLDER) as k8s:
        k8s.apply("shop/data")
        name = f"pvc-{k8s.claims['shop/data'][0]}.restoring"
        await k8s.site.volumes.create(name)
        assert "in the way" in str(await k8s.provision("shop/data", attempts=2))
        del k8s.claims["shop/data"]
        await k8s.call("shop/data")
        await trio.sleep(30)
        assert await k8s.names() == [name]


async def test_an_annotation_after_a_failed_attempt_gives_no_empty_volume(installed, monkeypatch):
    async with installed(1, has_pod=False) as k8s:
        k8s.apply("shop/data")
        with monkeypatch.context() as patch:
            patch.setattr(Registry, "genesis", AsyncMock(side_effect=Unreachable("down")))
            await k8s.call("shop/data")
        k8s.annotate("shop/data", backup="latest")
        assert "named a source" in str(await k8s.call("shop/data"))


async def test_the_name_in_the_event_selects_the_backup_again(installed):
    await lose_a_cluster(installed)
    async with installed(2, folder=FOLDER) as k8s:
        await k8s.create("shop/data")
        name = k8s.events["shop/data"][-1][1].partition("backup ")[2].split()[0]
        assert await k8s.contents("shop/a", claim="data", backup=name) == ["new", "old"]


async def test_a_worker_with_failures_ends_when_its_secret_changes(installed, target):
    await lose_a_cluster(installed)

    async def wrong_endpoint(operation, name):
        await trio.sleep(20)
        raise Unreachable("the request failed")

    target.store.before = wrong_endpoint
    async with installed(2, folder=FOLDER, has_pod=False) as k8s:
        for number in range(12):
            k8s.apply(f"shop/data{number}")
            with trio.move_on_after(1):
                await k8s.call(f"shop/data{number}")
        with trio.fail_after(60):
            await k8s.fill_claims(is_outdated=lambda: True)


def _unreachable(k8s, target):
    async def before(operation, name):
        raise Unreachable("the bucket is down")

    target.store.before = before


def _damage_all(target, prefix):
    for name in [name for name in target.store.objects if name.startswith(prefix)]:
        if ".dfs" in name or name.endswith(".spare"):
            target.store.objects[name] = target.store.objects[name][::-1]


def _damage_first_backups(target):
    """Leave the newest backup of each volume readable, but not the one that it builds on."""
    for name in target.parts("volumes/"):
        folder = name.rpartition("/")[0]
        if name == target.parts(name.partition("/data/")[0])[0]:
            _damage_all(target, folder)


def _delete_all(target, prefix):
    for name in [name for name in target.store.objects if name.startswith(prefix)]:
        del target.store.objects[name]


FAULTS = {
    "the bucket is down": _unreachable,
    "has no backup catalog": lambda k8s, target: _delete_all(target, ""),
    "is encrypted": lambda k8s, target: setattr(k8s, "keys", AgeIdentities()),
    "API server": lambda k8s, target: setattr(k8s, "is_reachable", False),
    "not known which claims": lambda k8s, target: _damage_all(target, "data/"),
    "is damaged": lambda k8s, target: _damage_all(target, "volumes/"),
    "is missing": lambda k8s, target: _delete_all(target, "volumes/"),
}


@pytest.mark.parametrize("cause", FAULTS)
async def test_an_unusable_backup_never_gives_an_empty_volume(installed, target, cause):
    await lose_a_cluster(installed)
    objects, before = dict(target.store.objects), target.store.before
    async with installed(2, folder=FOLDER) as k8s:
        FAULTS[cause](k8s, target)
        assert cause in await k8s.refusal("shop/data")

        target.store.objects.update(objects)
        target.store.before, k8s.keys, k8s.is_reachable = before, target.keys, True
        assert await k8s.files(await k8s.provision("shop/data", 30)) == ["new", "old"]


async def test_a_damaged_increment_is_read_once_and_an_older_backup_is_the_way_out(
    installed, target
):
    async with installed(1) as k8s:
        name = await k8s.create("shop/data", "old")
        first = await back_up(k8s)
        for later in (b"new", b"newer"):
            await k8s.site.change(name, later)
            await back_up(k8s)
    middle = target.parts("volumes/")[1]
    _damage_all(target, middle.rpartition("/")[0])

    async def slowly(operation, name):
        await trio.sleep(1 if operation == "get" and ".dfs" in name else 0)

    target.store.before = slowly
    async with installed(2, folder=FOLDER) as k8s:
        k8s.apply("shop/data")
        assert "an older backup" in str(await k8s.provision("shop/data", attempts=4))
        assert k8s.events["shop/data"][-1][0] == "RestoreFailed"
        assert await k8s.names() == []
        reads = []

        async def note(operation, name):
            reads.append(name)

        target.store.before = note
        await k8s.provision("shop/data")
        assert reads == []
        k8s.annotate("shop/data", backup=first)
        assert await k8s.files(await k8s.provision("shop/data")) == ["old"]


async def test_damaged_records_matter_only_if_no_later_backup_has_the_claim(installed, target):
    first = await lose_a_cluster(installed)
    older, newer = await target.backups()
    async with installed(2, folder=FOLDER) as k8s:
        _damage_all(target, older.folder)
        assert await k8s.contents("shop/data") == ["new", "old"]
        for backup in (older, newer):  # This undoes the first damage.
            _damage_all(target, backup.folder)
        assert "an older backup" in await k8s.refusal("bank/data")
        assert await k8s.contents("bank/data", backup=first) == ["money"]


async def test_a_claim_whose_backups_have_all_failed_does_not_start_empty(installed, target):
    async with installed(1) as k8s:
        name = await k8s.create("shop/data", "old")
        await k8s.site.add_policy()
        before = target.store.before
        target.refuse(f"volumes/{name}")
        assert (await k8s.site.back_up()).error
        target.store.before = before
    async with installed(2, folder=FOLDER) as k8s:
        assert "have failed" in await k8s.refusal("shop/data")


async def test_a_backup_of_a_damaged_volume_leaves_only_its_claim_pending(installed):
    async with installed(1) as k8s:
        name = await k8s.create("shop/data")
        await k8s.create("shop/whole", "old")
        async with open_volume(k8s.site.world.connect("writer"), name) as volume:
            await volume.write_bytes("lost", Random(1).randbytes(100_000))
        await trio.sleep(5)
        for server in k8s.site.world.nodes(CHUNK):
            await server.store.drop([part for part, _ in server.store.index.after(b"", 99)])
        await k8s.site.add_policy()
        assert (await k8s.site.back_up()).error
    async with installed(2, folder=FOLDER) as k8s:
        assert "is partial" in await k8s.refusal("shop/data")
        assert await k8s.contents("shop/whole") == ["old"]


async def test_a_deleted_claim_whose_volume_is_kept_for_a_snapshot_is_restored(installed):
    async with installed(1) as k8s:
        name = await k8s.create("shop/data", "old")
        await create_snapshot(k8s.site.volumes, name)
        await back_up(k8s)
        then = exact_name(k8s.site.world.clock.time_ns())
        await k8s.delete("shop/data")
        assert await k8s.contents("shop/a", claim="data", backup="latest") == ["old"]
        assert await k8s.contents("shop/b", claim="data", time=then) == ["old"]


async def test_kubernetes_clusters_that_share_dfs_see_only_their_own_claims(installed):
    async with installed(1) as k8s:
        for name in ("staging", "production"):
            k8s.restores, k8s.bound = ClaimRestores(k8s, cluster=name), {}
            await k8s.create("shop/data", name)
            await k8s.create(f"shop/{name}", name)
            await record_bindings(k8s.site.volumes, k8s, name)
        await back_up(k8s)
        await k8s.refusal("shop/a", claim="staging", backup="latest")
        k8s.restores = ClaimRestores(k8s, cluster=None)
        assert "clusterName" in await k8s.refusal("shop/b", claim="data", backup="latest")
    async with installed(2, folder=FOLDER) as k8s:
        assert "clusterName" in await k8s.refusal("shop/data")
        for name in ("staging", "production"):
            k8s.restores = ClaimRestores(k8s, FOLDER, name)
            assert await k8s.contents("shop/data") == [name]


async def test_the_tenures_of_a_volume_with_many_claims_stay_small(installed):
    async with installed(1, has_pod=False) as k8s:
        name = await k8s.create("shop/data")
        for number in range(60):
            k8s.bound[name] = f"reports/{'x' * 200}{number}"
            await record_bindings(k8s.site.volumes, k8s)
        info = await k8s.site.volumes.find(name)
        lasting = {tenure.claim for tenure in all_tenures(name, info.params) if not tenure.until}
        assert lasting == {"shop/data", k8s.bound[name]}
        await record_bindings(k8s.site.volumes, k8s)
        assert await k8s.site.volumes.find(name) == info


async def test_the_creator_gets_nothing_of_a_volume_that_has_moved_unrecorded(installed):
    async with installed(1) as k8s:
        name = await k8s.create("bank/data")
        await trio.sleep(1)
        await k8s.site.change(name, b"gold of the next tenant")
        await back_up(k8s)
        k8s.bound = {name: "vault/data"}
        await k8s.refusal("bank/data", backup="latest")


async def test_lost_catalogs_are_rebuilt(installed, target):
    await lose_a_cluster(installed)
    for name in [name for name in target.store.objects if "catalog/" in name]:
        del target.store.objects[name]
    async with installed(2, folder=FOLDER) as k8s:
        assert await k8s.contents("shop/data") == ["new", "old"]


@pytest.mark.parametrize(
    ("annotations", "cause"),
    [
        ({"bakup": "latest"}, "is unknown"),
        ({"backup": " "}, "needs 1 to"),
        ({"claim": "data"}, "needs a state"),
        ({"backup": "latest", "time": "now"}, "remove one"),
        ({"time": "teatime"}, "give a time"),
        ({"backup": "latest"}, "backup.enabled"),
    ],
)
async def test_a_claim_that_cannot_be_followed_stays_pending(installed, annotations, cause):
    async with installed(1, has_pod=False) as k8s:
        assert cause in await k8s.refusal("shop/data", **annotations)


async def test_the_class_must_suit_the_backup(installed):
    async with installed(1) as k8s:
        await k8s.create("shop/files")
        await k8s.create("shop/image", parameters=BLOCK)
        secret = {"parameters": {"encrypt": "true"}, "fields": {"secrets": {"key": "dummy key"}}}
        await k8s.create("shop/secret", **secret)
        await back_up(k8s)
        copy = partial(k8s.refusal, "shop/copy", backup="latest")
        assert "a block volume" in await copy(claim="image")
        assert "an ordinary volume" in await copy(claim="files", parameters=BLOCK)
        assert "not encrypted" in await copy(claim="files", **secret)
        await k8s.create("shop/a", claim="image", backup="latest", parameters=BLOCK)
        name = await k8s.create("shop/b", claim="secret", backup="latest", **secret)
        assert SEALED_KEY in (await k8s.site.volumes.find(name)).params


@pytest.mark.parametrize("is_noticed", [True, False])
async def test_a_claim_that_is_deleted_while_it_waits_leaves_nothing(
    installed, monkeypatch, is_noticed
):
    monkeypatch.setattr(orders, "LIFETIME", 900 * 10**9)
    await lose_a_cluster(installed)
    async with installed(2, folder=FOLDER, has_pod=False) as k8s:
        k8s.apply("shop/data")
        assert (await k8s.call("shop/data")).code == "ABORTED"
        await k8s.fill_claims()
        assert len(await k8s.names()) == 1
        del k8s.claims["shop/data"]
        if is_noticed:
            assert (await k8s.call("shop/data")).code == "FAILED_PRECONDITION"
        else:
            await trio.sleep(900)
        await k8s.fill_claims()
        assert await k8s.names() == []


async def test_a_corrected_claim_does_not_wait_for_the_restore_that_it_has_begun(installed, target):
    first = await lose_a_cluster(installed)
    newest = {target.parts(name.partition("/data/")[0])[-1] for name in target.parts("volumes/")}

    async def hang(operation, name):
        if name in newest:
            await trio.sleep_forever()

    target.store.before = hang
    async with installed(2, folder=FOLDER) as k8s:
        await k8s.refusal("shop/data")
        k8s.annotate("shop/data", backup=first)
        assert await k8s.files(await k8s.provision("shop/data")) == ["old"]


async def test_a_stalled_driver_cannot_publish_what_the_backup_pod_has_withdrawn(installed):
    await lose_a_cluster(installed)
    async with installed(2, folder=FOLDER, has_pod=False) as k8s:
        k8s.apply("shop/data")
        await k8s.call("shop/data")
        await k8s.fill_claims()
        table = OrderTable(k8s.site.volumes.cluster, timeout=10)
        (volume,) = await table.volumes()
        staging = ClaimStaging(k8s.site.volumes, (await table.get(volume)).order.task)
        sealed = await staging.sealed()
        await staging.unseal()
        with pytest.raises(VolumeNotFound):
            await staging.publish(sealed, {})


async def test_a_slow_restore_reports_its_progress_and_delays_no_other_claim(
    installed, target, monkeypatch
):
    monkeypatch.setattr(worker, "RESTORES", 1)
    await lose_a_cluster(installed)

    async def slowly(operation, name):
        if name.startswith("volumes/") and ".dfs" in name:
            await trio.sleep(20)

    target.store.before = slowly
    async with installed(2, folder=FOLDER) as k8s:
        k8s.apply("shop/data")
        await k8s.provision("shop/data", attempts=2)
        k8s.apply("shop/new")
        assert isinstance(await k8s.call("shop/new"), str)
        await k8s.provision("shop/data")
        assert any(" % of " in message for _, message in k8s.events["shop/data"])
        assert k8s.events["shop/data"][-1][0] == "Restored"


@pytest.mark.parametrize("seed", range(6))
async def test_killed_drivers_and_backup_pods_and_a_changed_claim_give_a_whole_volume(
    installed, target, seed
):
    random = Random(seed)
    first = await lose_a_cluster(installed)

    async def slowly(operation, name):
        await trio.sleep(random.uniform(0, 0.5))

    async def crashing_pod(k8s):
        while True:
            with trio.move_on_after(random.uniform(0, 20)):
                await k8s.fill_claims()

    target.store.before = slowly
    async with installed(10 + seed, folder=FOLDER, has_pod=False) as k8s:
        k8s.apply("shop/data")
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(crashing_pod, k8s)
            outcome = None
            for attempt in range(200):
                if attempt == seed and not await k8s.names():
                    k8s.annotate("shop/data", backup=first)
                with trio.move_on_after(random.uniform(0, 12)):
                    outcome = await k8s.call("shop/data")
                if isinstance(outcome, str):
                    break
            nursery.cancel_scope.cancel()
        wanted = ["old"] if k8s.claims["shop/data"][2] else ["new", "old"]
        assert await k8s.files(outcome) == wanted
        assert await k8s.names() == [outcome]


def test_stored_orders_and_reports_can_be_read():
    asked = RestoreAnnotations("data", "", "latest")
    task = RestoreTask("pvc-1", "pvc-1", "shop/copy", 5, asked, FOLDER, "xfs", False)
    for kind, value in (
        (orders.ORDER, RestoreOrder(task, 7)),
        (orders.REPORT, RestoreReport(task.token, orders.FAILED, "the bucket is down", 9)),
    ):
        stored = (GOLDEN / f"{kind}.json").read_bytes()
        assert documents.decode(kind, type(value), stored, kind) == value
