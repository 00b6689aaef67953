"""What the driver reports about its node."""

from dfs.csi.node import REACHABLE, ZONE, Node, Place


async def topology(place):
    """Without a cluster file, so that the answer cannot depend on the cluster."""
    found = await Node(None, None, None, place).node_get_info(None)
    assert found["node_id"] == place.node
    return found["accessible_topology"]["segments"]


async def test_the_topology_cannot_collide_with_the_label_of_an_earlier_start():
    assert await topology(Place("m1")) == {REACHABLE: "true"}


async def test_a_zone_that_the_operator_gives_is_reported():
    assert await topology(Place("m1", "z1")) == {REACHABLE: "true", ZONE: "z1"}
