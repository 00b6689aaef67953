"""Each merge rule of the manual, on the real capture, merge and apply."""

from pathlib import Path

import pytest

from dfs.client.data.contents import FileContents
from dfs.client.posix import attributes
from dfs.errors import InvalidArgument
from dfs.geo.merge import capture, editor
from dfs.geo.merge.replica import BINDINGS, CAPTURED, SHARED
from dfs.testing.geo.memory_site import SALT, finish
from dfs.volume import commitsize, extents, holes, items
from dfs.volume.trees import tree
from tests.unit.geo.support import NAMES, converge, make_sites

RULES = [
    # at first, then at site a, concurrently but later at site b, and the result
    ("write f 0", "write f 1", "write f 2", "f=2 f~a=1"),
    ("write f 0", "write f 1", "write f 1", "f=1"),
    ("write f 0", "write f 1", "rm f", "f=1"),
    ("write f 0", "write f 1", "write t 2; mv t f", "f=2 f~a=1"),
    ("write f 0", "mv f g", "write f 2", "g=2"),
    ("write f 0", "mv f g", "rm f", "g=0"),
    ("write f 0", "ln f g", "rm f", "g=0"),
    ("write f 0", "ln f g", "write t 2; mv t f", "f=2 g=0"),
    ("write f 0", "ln f g", "write f 2", "f=2 g=2"),
    ("write f 0", "chmod f 600", "rm f", ""),
    ("write f 0", "mv f g", "mv f h", "g=0 h=0"),
    ("write f 0; ln f g", "rm f", "rm g", "f=0"),
    ("write f 0; ln f g", "write f 1", "write g 2", "f=2 f~a=1 g=2"),
    ("", "write f 1", "write f 2", "f=2 f~a=1"),
    ("", "write f 1", "write f 1", "f=1"),
    ("", "write f 1; chmod f 600", "write f 1", "f=1 f~a=1"),
    ("", "mkdir f", "write f 2", "f/ f~b=2"),
    ("", "mkdir d; mkdir d/e; write d/e/f 1", "mkdir d; mkdir d/e; write d/e/g 2", "d/ d/e/ d/e/f=1 d/e/g=2"),
    ("", "mkdir d; chmod d 700; write d/f 1", "mkdir d", "d/ d~a/ d~a/f=1"),
    ("mkdir d; mkdir d/e; write d/f 0", "rm d/f; rmdir d/e; rmdir d", "write d/e/g 2", "d/ d/e/ d/e/g=2"),
    ("mkdir d; mkdir e", "mv d e/d", "mv d x", "e/ x/"),
    ("mkdir d; mkdir e", "mv d e/d", "mv e d/e", "e~a/ e~a/d/"),
    ("write f 0; write g 1", "mv f t; mv g f; mv t g", "", "f=1 g=0"),
    ("mkdir d; write d/f 0", "mv d/f t; rmdir d; mv t d", "", "d=0"),
]  # fmt: skip


@pytest.mark.full
@pytest.mark.parametrize(("start", "at_a", "at_b", "result"), RULES)
def test_concurrent_changes(start, at_a, at_b, result):
    a, b, c = make_sites(start, names="abc")
    a.do(at_a)
    b.do(at_b)
    assert converge(a, b, c) == result


def in_conflict(name="f"):
    a, b = make_sites(f"write {name} 0")
    a.write(name, "1")
    b.write(name, "2")
    return a, b


@pytest.mark.parametrize(
    ("command", "result"),
    [("rm {}", "f=2"), ("mv {} f", "f=1"), ("mv {} g", "f=2 g=1"), ("write {} 3", "f=2 f~a=3")],
)
def test_ordinary_operations_on_a_conflict_copy_reach_all_sites(command, result):
    a, b = in_conflict()
    converge(a, b)
    b.do(command.format(max(b.files())))
    assert converge(a, b) == result


def test_a_conflict_copy_goes_when_its_author_has_deleted_that_version():
    a, b = in_conflict()
    a.cycle()
    b.cycle(a.root)
    assert b.tree() == "f=2 f~a=1"
    a.do("rm f")
    assert converge(a, b) == "f=2"


def test_a_conflict_copy_keeps_the_inode_and_permissions_of_its_version():
    a, b = in_conflict()
    a.do("chmod f 600")
    b.do("chmod f 666")
    ino = a.ino("f")
    converge(a, b)
    copy = max(a.files())
    assert (a.ino(copy), b.inode(copy).mode, a.inode("f").mode) == (ino, 0o600, 0o666)


def test_a_write_that_survives_a_deletion_does_not_enter_the_inode_of_the_deleted_version():
    a, b, c = make_sites("write f 0", names="abc")
    for site, text in ((a, "1"), (c, "2")):
        site.write("f", text)
        site.cycle()
    deleted, surviving = a.ino("f"), c.ino("f")
    b.cycle(a.root)
    b.do("rm f")
    b.cycle(c.root)
    a.cycle(b.root)
    assert (converge(a, b, c), c.ino("f")) == ("f=2", surviving)
    assert a.ino("f") != deleted


def test_united_directories_and_files_keep_their_inodes_at_both_sites():
    sites = make_sites()
    for site in sites:
        site.do("mkdir d; write d/f 1")
    before = [(site.ino("d"), site.ino("d/f")) for site in sites]
    converge(*sites)
    assert [(site.ino("d"), site.ino("d/f")) for site in sites] == before


def test_the_conflict_copy_of_a_long_name_is_valid_utf8():
    a, b = in_conflict("한" * 85)
    converge(a, b)
    assert sorted(a.files().values()) == ["1", "2"]


@pytest.mark.parametrize(("encrypted", "files"), [(False, 1), (True, 2)])
def test_equal_content_in_other_pieces_is_recognized_unless_it_is_encrypted(encrypted, files):
    a, b = make_sites(encrypted=encrypted)
    a.write("f", "abcdef", piece=2)
    b.write("f", "abcdef", piece=3)
    converge(a, b)
    assert [*a.files().values()] == ["abcdef"] * files


def test_different_attributes_combine_and_the_later_of_equal_ones_wins():
    a, b = make_sites("write f 0")
    for site, name in ((a, b"user.a"), (b, b"user.b")):
        for key in (name, b"user.both"):
            site.run(attributes.set_xattr, site.ino("f"), key, name, site.now())
    a.run(attributes.set_attr, a.ino("f"), a.now(), uid=7, mtime=5)
    b.do("chmod f 400")
    converge(a, b)
    assert (b.inode("f").uid, b.inode("f").mtime, a.inode("f").mode) == (7, 5, 0o400)
    assert a.run(attributes.list_xattrs, a.ino("f")) == [b"user.a", b"user.b", b"user.both"]
    assert a.run(attributes.get_xattr, a.ino("f"), b"user.both") == b"user.b"


def test_a_remote_touch_does_not_backdate_a_write_that_is_not_captured_yet():
    a, b = make_sites("write f 0")
    mtime = b.inode("f").mtime
    a.run(attributes.set_attr, a.ino("f"), a.now(), mtime=5)
    a.cycle()
    b.cycle(a.root, before_applying=f"write f 1; touch f {mtime}")  # as `cp -p` can
    assert b.inode("f").mtime == mtime
    assert converge(a, b) == "f=1"


def test_a_new_site_does_not_reset_the_root_directory():
    assert [site.inode("").mode for site in make_sites("chmod / 1777")] == [0o1777] * 2


def test_the_mtime_of_a_directory_changes_wherever_an_entry_arrives():
    a, b = make_sites("mkdir d")
    a.do("write d/f 1")
    b.do("write d/g 2")
    latest = b.inode("d").mtime
    converge(a, b)
    assert b.inode("d").mtime > latest


def test_devices_and_holes_arrive():
    a, b = make_sites("write f 0")
    a.make("null", items.CHR, rdev=259)
    a.run(FileContents(NAMES, clear_privileges=False).truncate, a.ino("f"), 1 << 50, a.now())
    a.cycle()
    b.cycle(a.root)
    file = b.inode("f")
    assert (b.inode("null").rdev, file.size) == (259, 1 << 50)
    a.run(FileContents(NAMES, clear_privileges=False).truncate, a.ino("f"), 1000, a.now())
    converge(a, b)
    assert holes.known(b.inode("f").flags, b.inode("f").dataver) == 999


def test_a_small_change_of_a_file_with_many_extents_is_made_in_place(monkeypatch):
    monkeypatch.setattr(editor, "MAX_EXTENT_BYTES", 500)
    a, b = make_sites()
    a.write("f", "x" * 40, piece=1)
    converge(a, b)
    ino, contents = b.ino("f"), FileContents(NAMES, clear_privileges=False)
    a.run(contents.write, a.ino("f"), a.inode("f"), [extents.inline(39, b"yz")], a.now(), scan=True)
    assert (converge(a, b), b.ino("f")) == ("f=" + "x" * 39 + "yz", ino)


@pytest.mark.parametrize("captured", [False, True])
@pytest.mark.parametrize(
    ("at_b", "mode"), [("", 0o4755), ("write f 2", 0o755), ("chown f 5", 0o755)]
)
def test_set_id_bits_never_meet_another_owner_or_content(at_b, mode, captured):
    a, b = make_sites("write f 0")
    a.do("chmod f 4755")
    a.cycle()
    b.do(at_b if captured else "")
    b.cycle(a.root, before_applying="" if captured else at_b)
    converge(a, b)
    assert a.inode("f").mode == mode


def test_a_directory_that_a_cycle_brings_to_the_root_is_private():
    a, b = make_sites("mkdir p; chmod p 700; mkdir p/d; mkdir p/e")
    a.do("mv p/d p/e/d")
    b.do("mv p/e p/d/e")
    converge(a, b)
    assert a.inode(min(a.files())).mode == 0o700


def test_sites_that_drop_different_names_of_a_directory_keep_it():
    a, b = make_sites("mkdir d")
    for site, name in ((a, "x"), (b, "y")):
        site.do(f"mv d {name}")
        site.cycle()
    stale = b.root
    b.cycle(a.root)
    a.do("mv x z")
    a.cycle(stale)
    assert converge(a, b) == "x/"


def test_a_file_over_the_limit_of_attributes_is_named(monkeypatch):
    monkeypatch.setattr(capture, "MAX_FACTS", 1000)
    a, b = make_sites("write f 0")
    a.run(attributes.set_xattr, a.ino("f"), b"user.big", bytes(1000), a.now())
    with pytest.raises(InvalidArgument, match=r"'f' \(inode \d+\) has over 1000 B"):
        a.cycle()
    a.run(attributes.remove_xattr, a.ino("f"), b"user.big", a.now())
    assert converge(a, b) == "f=0"


def test_a_quota_refuses_no_merge():
    a, b = make_sites()
    b.volume.run(lambda txn: txn.put(items.QUOTA_KEY, items.encode_quota(1, 1)))
    a.do("write f large")
    assert converge(a, b) == "f=large"


def test_a_file_with_more_extents_and_names_than_a_transaction_holds(monkeypatch):
    monkeypatch.setattr(editor, "MAX_EXTENT_BYTES", 500)
    monkeypatch.setattr(editor, "MAX_NAMES", 2)
    a, b = make_sites("write f 0;" + "".join(f"ln f g{n};" for n in range(6)))
    a.write("f", "0123456789" * 4, piece=1)
    converge(a, b)
    assert [*b.files().values()] == ["0123456789" * 4] * 7


def test_a_file_that_fits_no_commit_is_named_and_blocks_no_other(monkeypatch):
    monkeypatch.setattr(commitsize, "MAX_REQUEST", 5000)
    a, b = make_sites()
    a.do("write f 1; write g 2")
    a.run(attributes.set_xattr, a.ino("f"), b"user.big", bytes(6000), a.now())
    a.cycle()
    (problem,) = b.cycle(a.root)
    assert problem.startswith("/f has more hard links or extended attributes")
    assert b.tree() == "g=2"


def test_a_site_that_was_away_brings_nothing_back_and_deletions_leave_no_item():
    a, b, away = make_sites("mkdir d; write d/f 0", names="abc")
    b.do("rm d/f; rmdir d")
    converge(a, b)
    assert converge(a, b, away) == ""
    assert [key[8] for key, _ in items_of(a, SHARED)] == [1, 1, 2]  # two actors, and the root


def test_a_site_without_bindings_deletes_nothing():
    a, b = make_sites("mkdir d; write d/same 0; write d/f 0")
    old = a.volume.checkpoint()
    a.do("write d/f 1; write d/lost 1")
    converge(a, b)
    a.volume.restore(old)
    del a.store.roots[BINDINGS], a.store.roots[CAPTURED]
    converge(a, b)
    assert b.tree() == "d/ d/f=1 d/f~a=0 d/lost=1 d/same=0"


def test_a_rollback_by_an_older_client_is_a_local_change():
    a, b = make_sites("write f 0")
    old = b.volume.checkpoint()
    a.do("write f 1; write g 1")
    converge(a, b)
    b.volume.restore(old)
    assert converge(a, b) == "f=0"
    for text in "12":  # Both writes lead to the same `dataver`.
        b.volume.restore(old)
        b.write("f", text)
        assert converge(a, b) == f"f={text}"


@pytest.mark.full
def test_a_cycle_reads_as_much_for_one_change_in_a_large_volume_as_in_a_small_one():
    def reads(files):
        a, b = make_sites("".join(f"write f{n} 0;" for n in range(files)))
        a.write("f5", "1")
        counted = []
        for site in (a, b):
            site.store.run = lambda *args, run=site.store.run: counted.append(1) or run(*args)
        a.cycle()
        b.cycle(a.root)
        assert b.files()["f5"] == "1"
        return len(counted)

    assert reads(500) < 1.3 * reads(20)


def items_of(site, name):
    return [*tree.scan(lambda node: tree.decode(site.objects[node]), site.store.root(name))]


GOLDEN = Path(__file__).parents[2] / "data/site-state-v1.txt"
GOLDEN_WITH_MARKS = GOLDEN.with_name("site-state-v1-marks.txt")


def golden_lines():
    a, b = in_conflict()
    a.make("link", items.LNK, target=b"f")
    a.write("chunked", "data", piece=4)
    a.run(attributes.set_xattr, a.ino("chunked"), b"user.x", b"y", a.now())
    for site in (a, b):
        site.make("united")
    converge(a, b)
    a.do("rm chunked")
    b.do("ln chunked kept")
    a.cycle()
    b.cycle(a.root)
    names = SHARED, BINDINGS, CAPTURED
    return [f"{name} {k.hex()} {v.hex()}" for name in names for k, v in items_of(b, name)]


def test_the_formats_are_those_of_the_golden_file():
    assert golden_lines() == GOLDEN_WITH_MARKS.read_text().splitlines()


def removal_lines():
    a, b = make_sites("mkdir d; write d/f 0")
    a.do("rm d/f; rmdir d")
    converge(a, b)
    return [f"{k.hex()} {v.hex()}" for k, v in items_of(b, BINDINGS) if k >= b"dfs-bind\4"]


def test_removed_inodes_are_recorded_as_in_the_golden_file():
    assert removal_lines() == GOLDEN.with_name("site-removals-v1.txt").read_text().splitlines()


def test_a_site_continues_from_the_golden_file():
    new, old = make_sites(names="cd")
    rows = [line.split() for line in GOLDEN.read_text().splitlines()]
    for name in (SHARED, BINDINGS, CAPTURED):
        stored = [(bytes.fromhex(k), bytes.fromhex(v)) for n, k, v in rows if n == name]
        old.store.roots[name], nodes = tree.build(stored, SALT)
        old.objects.update(nodes)
    finish(old.objects.write(b"data"))
    old.volume.restore(old.store.root(CAPTURED))
    old.do("rm link")
    assert converge(new, old) == "chunked=data f=2 f~a=1 united/"
