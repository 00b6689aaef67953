"""The end of a planned rotation waits for the access keys that gateways still accept."""

import base64
from dataclasses import replace
from unittest import mock

import pytest
import trio

from dfs.admin.access import outdated_clients
from dfs.admin.access.access_keys import AccessKeyStore
from dfs.admin.access.key_use import QUIET_TIME
from dfs.admin.access.users import UserAdmin
from dfs.auth.access_keys import USE_PREFIX
from dfs.auth.grants import Grants
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.kv import KV
from dfs.errors import InUse
from dfs.kvgateway.auth import BasicAuthenticator
from dfs.s3.auth import gate
from tests.sim.client_scene import play

GRANTS = Grants(b"first credential", keys=(b"",))
PEER = "10.0.0.7:4711"


def kv_gateway(world):
    authenticator = BasicAuthenticator(world.connect("gateway"), 10)
    world.nursery.start_soon(authenticator.run)

    async def request(key):
        token = base64.b64encode(f"{key.id}:{key.secret}".encode()).decode()
        await authenticator.authenticate({"authorization": f"Basic {token}"}, PEER)

    return request


def s3_gateway(world):
    keeper = gate.Gatekeeper(world.connect("gateway"))
    world.nursery.start_soon(keeper.key_use.run)

    async def request(key):
        with mock.patch.object(gate, "sigv4", **{"parse.return_value.key_id": key.id}):
            await keeper.authenticate(gate.RequestHead("GET", b"/", [], PEER))

    return request


@pytest.fixture(autouse=True)
def no_outdated_connections(monkeypatch):
    """The simulator has no certificates."""
    monkeypatch.setattr(outdated_clients, "_outdated", mock.AsyncMock(return_value=set()))


def test_the_first_use_is_recorded_before_a_restart_of_the_gateway_can_lose_it():
    async def story(scene):
        kv = KV(scene.operator, space=CLUSTER_SPACE)
        entry = await kv.put(b"user/app", GRANTS.encode())
        old = await AccessKeyStore(scene.operator).add("app")
        await kv.put(entry.key, replace(GRANTS, rotating=True).encode(), context=entry.context)
        await kv_gateway(scene.world)(old)
        await trio.sleep(1)
        assert (await kv.get(USE_PREFIX + old.id.encode())).values

    play(story)


@pytest.mark.parametrize(("gateway", "removes"), [(s3_gateway, False), (kv_gateway, True)])
def test_a_rotation_is_not_finished_while_an_old_key_is_in_use(gateway, removes):
    async def story(scene):
        kv = KV(scene.operator, space=CLUSTER_SPACE)
        store = AccessKeyStore(scene.operator)
        admin = UserAdmin(scene.operator, 20)
        request = gateway(scene.world)
        entry = await kv.put(b"user/app", GRANTS.encode())
        old, idle = await store.add("app"), await store.add("app")
        await request(idle)
        await trio.sleep(QUIET_TIME)
        await request(old)
        await kv.put(entry.key, replace(GRANTS, rotating=True).encode(), context=entry.context)
        new = await store.add("app")
        scene.world.machines[0].crash()
        await request(new)
        with pytest.raises(InUse, match=f"by access key {old.id} from 10.0.0.7: replace"):
            await admin.finish_rotation("app", 1)
        assert set((await store.list("app")).values()) == {"active"}

        if removes:
            await store.remove(old.id)
            assert not (await kv.get(USE_PREFIX + old.id.encode())).values
        await admin.finish_rotation("app", 1 if removes else QUIET_TIME)
        assert [key for key, state in (await store.list("app")).items() if state == "active"] == [
            new
        ]

    play(story)


@pytest.mark.parametrize("gateway", [s3_gateway, kv_gateway])
def test_a_plain_rotation_is_refused_while_a_key_is_in_use(gateway):
    async def story(scene):
        request = gateway(scene.world)
        await KV(scene.operator, space=CLUSTER_SPACE).put(b"user/app", GRANTS.encode())
        store = AccessKeyStore(scene.operator)
        first, second = await store.add("app"), await store.add("app")
        await outdated_clients.refuse_user_in_use(scene.operator, "app", 20)
        for key in (first, second):
            await request(key)
            await trio.sleep(1)
            with pytest.raises(InUse, match=f"cut off .*{key.id}.* --keep-old.* --force"):
                await UserAdmin(scene.operator, 20).rotate_if_unused("app")
        await trio.sleep(30)
        await request(first)
        await trio.sleep(QUIET_TIME - 10)
        with pytest.raises(InUse, match=f"cut off access key {first.id} from 10.0.0.7:"):
            await outdated_clients.refuse_user_in_use(scene.operator, "app", 20)
        await trio.sleep(20)
        await outdated_clients.refuse_user_in_use(scene.operator, "app", 20)

    play(story)
