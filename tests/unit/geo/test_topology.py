"""Which sites a removal separates."""

import pytest

from dfs.geo.topology import separated, updated
from dfs.wire.geo_report import MIRROR, SITE, GeoReport, SiteProgress

STAR = {"hub": ("a", "b"), "a": ("hub",), "b": ("hub",)}
TRIANGLE = {"hub": ("a", "b"), "a": ("b", "hub"), "b": ("a", "hub")}
HALF_LINKED = TRIANGLE | {"b": ("hub",)}  # b has removed a


@pytest.mark.parametrize(
    ("topology", "own", "removed", "groups"),
    [
        (STAR, "a", "hub", [{"a"}, {"b"}]),
        (STAR, "hub", "hub", [{"a"}, {"b"}]),
        (STAR, "hub", "a", [{"hub", "b"}]),
        (STAR, "a", "a", [{"hub", "b"}]),
        (TRIANGLE, "a", "hub", [{"a", "b", "hub"}]),
        (TRIANGLE, "hub", "hub", [{"a", "b"}]),
        (HALF_LINKED, "hub", "hub", [{"a"}, {"b"}]),
        (HALF_LINKED, "a", "hub", [{"a"}, {"b"}]),
        (HALF_LINKED, "a", "b", [{"a", "b", "hub"}]),
        ({"a": ()}, "a", "a", []),
    ],
)
def test_the_groups_after_a_removal(topology, own, removed, groups):
    assert separated(topology, own, removed) == groups


def test_a_silent_site_keeps_its_links_until_it_is_removed():
    def report(**links):
        return GeoReport("a", progress={"a": SiteProgress(0, links=links, has={})})

    assert updated(STAR, report(hub=SITE, copy=MIRROR)) == STAR
    assert updated(STAR, report()) == {"a": ()}
