"""Enabling and disabling erasure coding schemes, over a cluster that is a dict of this process."""

import pytest

from dfs.admin.storage import schemes
from dfs.base.ids import Scheme, stored_ids, with_scheme
from dfs.client.cluster.schemes import enable_scheme
from dfs.client.data.replication import prepare_erasure
from dfs.client.membership import Membership
from dfs.cluster.changes.edits import Drain, Remove
from dfs.cluster.chunk_replicas import replicas_of
from dfs.errors import Busy, ConfigError, Forbidden, InUse, StaleEpoch, Unreachable
from dfs.rpc.mapkeeper import MapKeeper
from tests.support.clusters.fakecluster import FakeCluster

SCHEME = Scheme(2, 1)
CURRENT = {"commit": ""}


@pytest.fixture
def cluster(monkeypatch):
    made = FakeCluster(4)
    made.answers["node.status"] = (CURRENT,)
    made.users = []

    async def volumes_with(*_):
        return made.users

    monkeypatch.setattr(schemes, "_volumes_with", volumes_with)
    return made


def before_the_next_proposal(cluster, action):
    def propose(address, args):
        del cluster.answers["map.propose"]
        action()
        return cluster.do_map_propose(address, args)

    cluster.answers["map.propose"] = propose


@pytest.mark.full
async def test_enabling_is_idempotent_and_leaves_staged_changes(cluster):
    members = Membership(cluster.client())
    await members.stage([Drain("node1")])
    for _ in range(2):
        await enable_scheme(cluster.client(), SCHEME)
    assert (cluster.map.epoch, cluster.map.schemes) == (2, (SCHEME,))
    assert (await members.staged()).edits == (Drain("node1"),)


@pytest.mark.full
@pytest.mark.parametrize(
    ("method", "answer", "error", "text"),
    [
        ("node.status", ({},), ConfigError, "node1 runs a release before"),
        (
            "node.status",
            (CURRENT | {"old_clients": [("fuse", "a", ())]},),
            ConfigError,
            "fuse on a",
        ),
        ("node.status", Unreachable("refused"), ConfigError, "does not answer"),
        ("map.propose", Forbidden("no"), Forbidden, "only an operator"),
        ("map.propose", StaleEpoch("late"), Busy, "kept changing"),
    ],
)
async def test_refusals_name_the_cause(cluster, method, answer, error, text):
    cluster.answers[method] = answer
    with pytest.raises(error, match=text):
        await enable_scheme(cluster.client(), SCHEME)
    assert not cluster.map.schemes


@pytest.mark.full
async def test_racing_schemes_are_both_enabled(cluster):
    other = cluster.map.with_scheme(Scheme(3, 1))
    before_the_next_proposal(cluster, lambda: setattr(cluster, "map", other))
    await enable_scheme(cluster.client(), SCHEME)
    assert cluster.map.schemes == (SCHEME, Scheme(3, 1))


@pytest.mark.full
async def test_a_forced_table_does_not_admit_new_volumes(cluster):
    await enable_scheme(cluster.client(), Scheme(4, 1), force=True)
    assert len(cluster.map.fragment_homes(Scheme(4, 1), 0)) == 5
    with pytest.raises(ConfigError, match="at least 5 hosts"):
        await enable_scheme(cluster.client(), Scheme(4, 1))


@pytest.mark.full
async def test_only_an_unused_scheme_is_disabled(cluster):
    await enable_scheme(cluster.client(), SCHEME)
    before_the_next_proposal(cluster, lambda: cluster.users.append("late"))
    for status, text in (
        (({"copies": (0, SCHEME.redundancy(1))},), "node1 stores its fragments"),
        (Unreachable("refused"), "may hold its data"),
        ((CURRENT,), r"volumes use it \(late\)"),
    ):
        cluster.answers["node.status"] = status
        with pytest.raises(InUse, match=text):
            await schemes.disable_scheme(cluster.client(), SCHEME)
        assert cluster.map.schemes == (SCHEME,)
    cluster.users.clear()
    await schemes.disable_scheme(cluster.client(), SCHEME)
    assert not cluster.map.schemes


@pytest.mark.full
async def test_a_client_with_an_old_map_enables_a_disabled_scheme_again(cluster):
    await enable_scheme(cluster.client(), SCHEME)
    client = cluster.client()
    client.get_map = MapKeeper(cluster.map)
    await schemes.disable_scheme(cluster.client(), SCHEME)
    await prepare_erasure(client, SCHEME)
    assert cluster.map.schemes == (SCHEME,)


@pytest.mark.full
async def test_a_server_does_not_leave_with_fragments_that_their_assigned_servers_may_lack(cluster):
    """The status of the homes reports nothing missing, as it does until their next pass."""
    await enable_scheme(cluster.client(), SCHEME)
    members = Membership(cluster.client())
    fragments = stored_ids(with_scheme(bytes(32), SCHEME, 1))
    fragment = next(x for x in fragments if replicas_of(cluster.map, x) != (4,))
    (home,) = replicas_of(cluster.map, fragment)
    answers = {cluster.map.node(4).chunk_addr: ({"number": 4, "fragments_foreign": 1},)}
    cluster.answers["node.status"] = lambda address, _: answers.get(address, (CURRENT,))
    cluster.answers["chunk.list"] = (((fragment, 1, 1, 1),),)
    for answer in (Unreachable("down"), (0, (None,))):
        cluster.answers["chunk.locate"] = answer
        with pytest.raises(
            ConfigError, match=rf"node4 has yet to hand over 1 fragment.*node{home}"
        ):
            await members.change(cluster.map, [Remove("node4")])
    cluster.answers["chunk.locate"] = (0, ((1, 0, 1, 1),))
    await members.change(cluster.map, [Remove("node4")])
    assert len(cluster.map.nodes) == 3
