"""After a forced recovery, a site spreads no loss and undoes no change of other sites."""

from itertools import count
from random import Random

import pytest

from dfs.errors import NotFound
from dfs.geo.merge.replica import BINDINGS, CAPTURED
from dfs.geo.trees import DOUBTED
from dfs.testing.geo.memory_site import finish
from tests.unit.geo.support import converge, make_sites


def recover(site):
    for name in (BINDINGS, CAPTURED):
        site.store.roots[name + DOUBTED] = site.store.roots.pop(name)
    site.replica._actor.id = b"recover."


def test_the_changes_of_a_healthy_site_stay():
    a, b = make_sites("mkdir inbox; write inbox/f 0; write erased 0; write edited 0")
    b.do("write inbox/new 1")
    a.do("rm erased; mv inbox done; write edited 2")
    recover(b)
    assert converge(a, b) == "done/ done/f=0 done/new=1 edited=2"
    assert not any(name.endswith(DOUBTED) for name in b.store.roots)


@pytest.mark.parametrize("author", [0, 1])
@pytest.mark.parametrize(
    ("lost", "afterwards", "result"),
    [
        ("write g 1", "", "d/ f=0 g=1"),
        ("write g 1", "write h 2", "d/ f=0 g=1 h=2"),
        ("write f 1", "", "d/ f=1 f~b=0"),
        ("write f 1", "write f 2", "d/ f=2 f~{}=1"),
        ("mv f d/g; mv d e", "", "e/ e/g=0"),
        ("ln f g", "chmod f 600", "d/ f=0 g=0"),
        ("", "mv f g", "d/ g=0"),
    ],
)
def test_files_that_the_volume_has_lost_come_back(author, lost, afterwards, result):
    a, b = sites = make_sites("mkdir d; write f 0")
    old, next_ino = b.volume.checkpoint(), b.volume.new_ino() + 1
    sites[author].do(lost)
    converge(a, b)
    b.volume.restore(old)
    b.volume.new_ino = count(next_ino).__next__
    b.do(afterwards)
    recover(b)
    assert converge(a, b) == result.format("ab"[author])


def test_a_lost_chmod_does_not_open_the_file_at_other_sites():
    a, b = make_sites("write f 0")
    old = b.volume.checkpoint()
    b.do("chmod f 600")
    converge(a, b)
    b.volume.restore(old)
    recover(b)
    converge(a, b)
    assert a.inode("f").mode == 0o600


def test_a_file_that_arrived_just_before_the_failure_does_not_count_as_new():
    a, b = make_sites("write f 0")
    a.do("write g 1")
    a.cycle()
    b.store.roots[".incoming"] = a.root
    finish(b.replica.merge(".incoming", b.now()))
    finish(b.replica.apply(b.volume, b"last turn"))
    a.do("rm g")
    recover(b)
    assert converge(a, b) == "f=0"


def test_a_site_whose_bindings_are_unreadable_starts_without_them():
    a, b = make_sites("write f 0")
    b.do("write g 1")
    recover(b)
    b.store.roots[BINDINGS + DOUBTED] = lost = bytes(range(32))

    async def load(hashes):
        if lost in hashes:
            raise NotFound("the node is lost")
        return await b.objects.load(hashes)

    b.store.load = load
    assert converge(a, b) == "f=0 g=1"


@pytest.mark.full
@pytest.mark.parametrize("seed", range(25))
def test_no_content_is_lost_wherever_the_volume_and_the_named_trees_end(seed):
    random = Random(seed)
    a, b = sites = make_sites("mkdir d; write erased 0; write d/moved 0")
    volumes, trees, removed = [], [], set()
    for n in range(1, 15):
        site, name = random.choice(sites), random.choice(["f", "g", "d/h"])
        before, commands = {*site.files().values()}, [f"write t {n}; mv t {name}"]
        if site.ino(name):
            commands += [f"write {name} {n}", f"rm {name}", f"mv {name} x{n}", f"ln {name} x{n}"]
        site.do(random.choice(commands))
        removed |= before - {*site.files().values()}
        random.choice(sites).cycle(random.choice(sites).root)
        volumes.append(b.volume.checkpoint())
        trees.append(dict(b.store.roots))
    b.volume.restore(random.choice(volumes))
    b.store.roots = random.choice(trees)
    a.do("rm erased; mv d/moved done")
    surviving = {*a.files().values(), *b.files().values()} - removed
    recover(b)
    converge(a, b)
    assert surviving <= {*a.files().values()}
    assert [path for path, text in a.files().items() if text == "0"] == ["done"]


@pytest.mark.parametrize(
    ("lost", "afterwards", "path", "mode", "uid"),
    [
        ("chmod d 700", "write d/new 1", "d", 0o700, 0),
        ("chown d 7", "write d/new 1", "d", 0o755, 7),
        ("mv d e", "write d/new 1", "e/new", 0o644, 0),
        ("chmod f 600", "mv f g", "g", 0o600, 0),
        ("chmod f 600", "chown f 0", "f", 0o600, 0),
        ("", "chmod d 700; write d/new 1", "d", 0o700, 0),
        ("", "chown f 7", "f", 0o644, 7),
        ("", "write d/new 1; mv d e", "e/new", 0o644, 0),
    ],
)
def test_a_later_change_of_an_inode_does_not_spread_its_losses(lost, afterwards, path, mode, uid):
    a, b = make_sites("mkdir d; write f 0")
    old = b.volume.checkpoint()
    a.do(lost)
    converge(a, b)
    b.volume.restore(old)
    b.do(afterwards)
    recover(b)
    converge(a, b)
    assert (a.inode(path).mode, a.inode(path).uid) == (mode, uid)


@pytest.mark.parametrize(
    ("lost", "afterwards", "result"),
    [
        ("rm f", "", "d/ d/x=9"),
        ("rm d/x; rmdir d", "", "f=0"),
        ("write t 1; mv t f", "", "d/ d/x=9 f=1"),
        ("mv d/x y; rmdir d", "", "f=0 y=9"),
        ("rm d/x; rmdir d", "write d/new 1", "d/ d/new=1 f=0"),
        ("rm f", "write f 1", "d/ d/x=9 f=1"),
        ("rm f", "mv f g", "d/ d/x=9 g=0"),
        ("rm f", "ln f g", "d/ d/x=9 f=0 g=0"),
    ],
)
def test_a_lost_deletion_is_applied_again_unless_the_file_has_changed(lost, afterwards, result):
    a, b = make_sites("mkdir d; write d/x 9; write f 0")
    old = b.volume.checkpoint()
    a.do(lost)
    converge(a, b)
    b.volume.restore(old)
    b.do(afterwards)
    recover(b)
    assert converge(a, b) == result


def test_a_site_remembers_only_its_last_removals(monkeypatch):
    monkeypatch.setattr("dfs.geo.merge.removals.MAX_REMOVALS", 2)
    a, b = make_sites("write f 1; write g 2; write h 3")
    old = b.volume.checkpoint()
    for name in "fgh":
        a.do(f"rm {name}")
        converge(a, b)
    b.volume.restore(old)
    recover(b)
    assert converge(a, b) == "f=1"


@pytest.mark.parametrize(
    ("lost", "afterwards", "permissions"),
    [
        ("chmod f 600", "write f 1", {(0o600, 0)}),
        ("chmod f 600; write f 1", "", {(0o600, 0)}),
        ("chown f 7", "write f 1", {(0o644, 7), (0o600, 7)}),
        ("", "write f 1", {(0o644, 0)}),
    ],
)
def test_a_differing_version_does_not_spread_lost_permissions(lost, afterwards, permissions):
    a, b = make_sites("write f 0")
    old = b.volume.checkpoint()
    a.do(lost)
    converge(a, b)
    b.volume.restore(old)
    b.do(afterwards)
    recover(b)
    converge(a, b)
    found = [site.inode(path) for site in (a, b) for path in site.files()]
    assert len(found) == 4
    assert {(inode.mode, inode.uid) for inode in found} == permissions
