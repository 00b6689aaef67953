"""The history settings of claims, also when an upgrade comes between two attempts."""

from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from random import Random

from dfs.client.registry import begin, open_registry
from dfs.csi.named_locks import NamedLocks
from dfs.csi.protocol import CLASSES
from dfs.csi.requests import DATABASE, DATABASE_POLICY, parameters
from dfs.csi.volumes import VolumeController
from dfs.mounts.fstab import program_arguments
from dfs.testing.clusters.whole_cluster import make_whole_cluster


@asynccontextmanager
async def provisioner(monkeypatch):
    async def create(name, *flags, **given):
        capability = {
            "mount": {"mount_flags": flags},
            "access_mode": {"mode": "SINGLE_NODE_WRITER"},
        }
        request = CLASSES["CreateVolumeRequest"](
            name=name, parameters=given, volume_capabilities=[capability]
        )
        await VolumeController(Path(), NamedLocks()).create_volume(request)
        params = (await volumes.find(name)).params
        return params.get("history"), params.get("history_budget")

    async with (
        make_whole_cluster(Random(1)) as world,
        open_registry(world.connect("csi")) as volumes,
    ):
        monkeypatch.setattr("dfs.csi.volumes.registry", lambda *_: nullcontext(volumes))
        yield volumes, create


async def test_only_new_claims_of_a_class_for_databases_get_its_policy(monkeypatch):
    async with provisioner(monkeypatch) as (_, create):
        assert await create("new", "hard", DATABASE) == (DATABASE_POLICY, "auto")
        assert await create("own", DATABASE, history="1h:9d", historyBudget="1K") == ("1h:9d", 1024)
        assert await create("old", "hard") == (None, "auto")
        assert await create("old", "hard", DATABASE) == (None, "auto")


async def test_an_interrupted_call_is_completed_as_it_began(monkeypatch):
    async with provisioner(monkeypatch) as (volumes, create):
        await create("model")
        model = dict((await volumes.find("model")).params)
        del model["history_budget"]
        current = {"history": DATABASE_POLICY, "history_budget": "auto"}
        for name, settings in (("by-0.5", {}), ("by-0.6", current)):
            params = model | settings | {"name": name, "csi": model["csi"] | {"name": name}}
            await volumes.session.transact(partial(begin, new=volumes.new(name, params)))
        for _ in range(2):
            assert await create("by-0.5", DATABASE) == (None, None)
            assert await create("by-0.6", DATABASE) == (DATABASE_POLICY, "auto")


def test_mounts_ignore_the_option_for_databases():
    assert program_arguments(["hard", DATABASE]) == ["--hard"]


def test_the_budget_of_a_claim_can_be_changed():
    assert parameters({"historyBudget": "none"}, mutable=True) == {"history_budget": "none"}
