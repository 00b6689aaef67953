"""The file IDs of a site's worker never run out."""

from dfs.geo.merge.records import ACTOR_SIZE, VersionVector
from dfs.geo.merge.state import SiteActor


def test_an_actor_takes_a_new_identity_when_its_file_ids_are_used():
    actor, seen = SiteActor(bytes(ACTOR_SIZE), "paris"), VersionVector()
    actor.begin(seen, 100)
    first, (old, earlier) = actor.new_file_id(), actor.new_dot()
    actor._serial = (1 << 40) - 1
    actor.begin(seen, 0)
    second, (new, later) = actor.new_file_id(), actor.new_dot()
    assert first != second
    assert second[:ACTOR_SIZE] == new != old
    assert later > earlier
