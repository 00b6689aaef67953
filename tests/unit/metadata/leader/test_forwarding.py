"""What a client hears if the leader refuses a request that another replica has forwarded."""

import pytest

from dfs.errors import SENDER_REMOVED, Busy, Forbidden
from tests.support.protocol import vol
from tests.unit.metadata.leader.routed_cluster import cluster, opened, replicas_of


@pytest.mark.full
@pytest.mark.parametrize(("details", "heard"), [((SENDER_REMOVED,), Busy), ((), Forbidden)])
async def test_a_refusal_is_relayed_unless_it_concerns_the_forwarder(details, heard, monkeypatch):
    async def refuse(*_args, **_options):
        raise Forbidden("the reason", *details)

    async with cluster() as c:
        session = await opened(c)
        _, follower, _ = replicas_of(c)
        monkeypatch.setattr("dfs.rpc.calls.forward", refuse)
        with pytest.raises(heard, match="the reason"):
            await session.client.send_to(follower, vol.sync())
