"""Conflict policies, and the limit on conflict copies."""

from random import Random

import pytest

from dfs.client.posix import attributes
from dfs.client.volumes.site_names import check_site_name, conflict_name, parse_conflict
from dfs.errors import InvalidArgument
from dfs.geo.merge import reconcile
from dfs.geo.merge.merger import MAX_COPIES
from dfs.geo.policy import ConflictPolicy, parse_rules, unite_lines
from tests.unit.geo.support import converge, described, make_sites


@pytest.mark.parametrize(
    ("path", "action"),
    [
        (b"/a/b.log", "union"),
        (b"/\xff.log", "union"),
        (b"/a.log/b", "both"),
        (b"/cache/a/b", "newest"),
        (b"/cache/b.log", "union"),
        (b"/a/cache/b", "both"),
        (b"/tmp/a", "newest"),
        (b"/a=b", "newest"),
    ],
)
def test_the_first_matching_rule_applies(path, action):
    rules = parse_rules(["*.log=union", "/cache/*=newest", "tmp/=newest", "a=b=newest"])
    assert ConflictPolicy(1, rules).action_for(path) == action


@pytest.mark.parametrize(
    "texts", [["union"], ["*=mine"], ["\udcff=both"], ["*=both"] * 33, ["x" * 3000 + "=both"]]
)
def test_bad_rules_are_refused(texts):
    with pytest.raises(InvalidArgument, match="conflict"):
        parse_rules(texts)


@pytest.mark.parametrize("name", ["", "Busan", "a/b", "a.b", "-a", "x" * 25, "both", "a\n"])
def test_bad_site_names_are_refused(name):
    with pytest.raises(InvalidArgument, match="not a valid site name"):
        check_site_name(name)


def test_conflict_names_neither_nest_nor_outgrow_a_file_name():
    assert parse_conflict(conflict_name(conflict_name(b"f", "a", b"1"), "b-2", b"2")) == (
        b"f",
        "b-2",
    )
    names = [
        conflict_name(b"x" * (size - 1) + end, "s" * 24, b"")
        for size in (214, 255)
        for end in (b"1", b"2")
    ]
    assert len({*names}) == 4
    assert max(map(len, names)) == 255


@pytest.mark.parametrize(
    ("older", "newer", "united"),
    [
        (b"0\n1\n", b"0\n2\n", b"0\n1\n2\n"),
        (b"0\n1\n", b"0\n0\n2\n", b"0\n1\n0\n2\n"),
        (b"1\n2\n", b"2\n1\n", b"2\n1\n"),
        (b"1\n2\n", b"1\n", b"1\n2\n"),
        (b"0\nha", b"0\nhalf\n", b"0\nhalf\n"),
        (b"0\r\n1", b"0\r\n2", b"0\r\n1\n2\n"),
    ],
)
def test_uniting_lines(older, newer, united):
    assert unite_lines(older, newer) == united


@pytest.mark.parametrize("start", ["mkdir d", "mkdir d; write d/f 0"])
def test_the_newest_wins_and_the_loser_is_saved(start):
    a, b = make_sites(start, "/d/*=newest")
    a.do("write d/f 1; write g 1")
    b.do("write d/f 2; write g 2")
    assert converge(a, b) == "d/ d/f=2 g=2 g~a=1"
    assert described(a.discarded()) == "d/ d/f~a=1"


@pytest.mark.parametrize("start", ["", "write f 0"])
@pytest.mark.parametrize("judge", [0, 1])
def test_the_winner_never_enters_the_inode_of_a_discarded_version(start, judge):
    a, b = sites = make_sites(start, "*=newest")
    for site, text in zip(sites, "12", strict=True):
        site.write("f", text)
        site.cycle()
    loser, winner = a.ino("f"), b.ino("f")
    sites[judge].cycle(sites[1 - judge].root)
    assert converge(a, b) == "f=2"
    assert (replacement := a.ino("f")) != loser
    b.write("f", "3")
    assert (converge(a, b), a.ino("f"), b.ino("f")) == ("f=3", replacement, winner)


FUTURE = 10**18


@pytest.mark.parametrize(("action", "result"), [("newest", "f=last"), ("both", "f=last f~a=3")])
def test_a_future_mtime_does_not_decide_later_conflicts(action, result):
    a, b = make_sites("write f 0", f"*={action}")
    a.write("f", "unpacked")
    a.run(attributes.set_attr, a.ino("f"), a.now(), mtime=FUTURE)
    converge(a, b)
    for text in "123":
        a.write("f", text)
        a.cycle()
    b.write("f", "last")
    assert converge(a, b) == result


@pytest.mark.parametrize("edit", ["write f last", "write t last; mv t f"])
def test_the_later_edit_stays_after_a_cluster_had_its_clocks_in_the_future(edit):
    a, b = make_sites("write f 0", "*=newest")
    a.now = lambda: FUTURE
    a.write("f", "wrong clock")
    a.cycle()
    a.now = b.now
    converge(a, b)
    for text in "123":
        a.write("f", text)
        a.cycle()
    b.do(edit)
    assert converge(a, b) == "f=last"
    assert described(a.discarded()) == "f~a=3"


@pytest.mark.full
@pytest.mark.parametrize("seed", range(6))
def test_a_log_gets_each_line_once_in_any_order_of_merges(seed):
    random, sites = Random(seed), make_sites("", "*.log=union", names="abc")
    lines = [f"{n:0300}\n" for n in range(25)]
    for line in lines:
        random.choice(sites).append("x.log", line)
        random.choice(sites).cycle(random.choice(sites).root)
    converge(*sites)
    (text,) = sites[0].files().values()
    assert sorted(text.splitlines(keepends=True)) == lines


@pytest.mark.parametrize("text", ["a\0\n", "a long line\n"])
def test_binary_and_large_files_are_not_united(text, monkeypatch):
    monkeypatch.setattr(reconcile, "MAX_UNION", 5)
    a, b = make_sites("", "*=union")
    a.write("f", text)
    b.write("f", "b\n")
    assert converge(a, b) == f"f=b\n f~a={text}"


@pytest.mark.full
@pytest.mark.parametrize("command", ["write f {}", "write t {}; mv t f"])
def test_only_the_last_conflict_copies_stay_and_the_others_are_saved(command):
    a, b = make_sites("write f 0")
    for n in range(MAX_COPIES + 3):
        a.do(command.format(n))
        b.do(command.format(f"b{n}"))
        converge(a, b)
    copies = [int(text) for path, text in a.files().items() if path != "f"]
    assert sorted(copies) == [*range(3, MAX_COPIES + 3)]
    assert sorted(a.discarded().values()) == ["0", "1", "2"]


def test_sites_with_different_policies_do_not_drop_each_others_version():
    a, b = make_sites("write f 0", "*=union")
    b.replica._policy = ConflictPolicy(2, parse_rules(["*=newest"]))
    a.write("f", "1\n2\n")
    b.write("f", "1\n")
    assert converge(a, b) == "f=1\n2\n"
