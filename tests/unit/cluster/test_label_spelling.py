"""Labels that differ only in case or spaces get a warning."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dfs.admin.membership.spec import local_nodes
from dfs.cli.runner import run
from dfs.client.cluster.zones import ClientZone
from dfs.cluster.changes.change_plan import spelling_after
from dfs.cluster.changes.edits import Add, Remove, Replace, SetDomains
from dfs.cluster.label_spelling import spelling_warnings
from dfs.errors import ConfigError

FIRST, SECOND = local_nodes(2, 2, 7400)
TYPO = replace(SECOND, name="typo", zone="Zone1", host="host3")
MEMBERS = SimpleNamespace(nodes=[FIRST, SECOND])


@pytest.mark.parametrize("kind", ["zone", "rack", "host"])
@pytest.mark.parametrize("other", ["Room 1", "room1", "room 1 ", "room\xa01", "room 1\u200b"])
def test_similar_labels_are_named(kind, other):
    nodes = [replace(FIRST, **{kind: label}) for label in ("room 1", "room 1", "room 2", other)]
    assert spelling_warnings(nodes[:3]) == []
    (warning,) = spelling_warnings(nodes)
    assert warning.startswith(f"the {kind}s ")
    assert repr(other) in warning


def test_edits_are_compared_with_the_members_that_remain():
    assert spelling_after(MEMBERS, [Add(TYPO)])
    assert spelling_after(MEMBERS, [SetDomains("node2", None, None, "HOST1")])
    assert not spelling_after(MEMBERS, [Replace("node1", TYPO)])
    assert not spelling_after(MEMBERS, [Add(TYPO), Remove("node1")])
    assert not spelling_after(MEMBERS, [Add(TYPO), SetDomains("typo", "zone1", None, None)])


def test_a_client_with_a_misspelled_zone_learns_the_right_one():
    with pytest.raises(ConfigError, match="'zone1' differs only in case"):
        ClientZone(SimpleNamespace(get_map=lambda: MEMBERS), "Zone 1")


@pytest.mark.full
def test_plan_and_init_warn_of_a_layout(tmp_path, capsys):
    spec = tmp_path / "nodes.yaml"
    spec.write_text(
        "nodes: [{name: a, zone: North, metadata_addr: 'a:1'},"
        " {name: b, zone: north, chunk_addr: 'b:1'}]"
    )
    for command in (["plan"], ["init", "--dir", str(tmp_path / "c")]):
        assert run(["cluster", *command, "--spec", str(spec)]) == 0
        assert "WARNING: the zones 'North' and 'north'" in capsys.readouterr().err
