"""An arriving version leaves the rewritten extents of the windows that it does not change."""

from random import Random

import pytest

from dfs.client.data.contents import FileContents, scan_extents
from dfs.client.posix.attributes import set_xattr
from dfs.client.posix.object_marks import CONTENT_XATTR, content_mark, is_marked
from dfs.errors import NotFound
from dfs.geo.merge import local_layout
from dfs.geo.merge.state import SharedState
from dfs.testing.geo.memory_site import finish
from dfs.volume import extents
from tests.unit.geo.support import NAMES, converge, make_sites

CONTENTS = FileContents(NAMES, clear_privileges=False)


@pytest.fixture
def sites(monkeypatch):
    monkeypatch.setattr(local_layout, "WINDOW", 8)
    a, b = make_sites(encrypted=True)
    a.write("f", "abcdefgh" * 8, piece=2)
    converge(a, b)
    return a, b


def layout(site):
    return site.run(scan_extents, site.ino("f"), 0, 1000)


def stored(site, at, data):
    return extents.in_chunk(at, len(data), finish(site.objects.write(data)), 0, len(data))


def join(site, run):
    data = site.volume.read(site.ino("f"))[run[0].offset : run[-1].end]
    assert site.run(CONTENTS.replace, site.ino("f"), run, [stored(site, run[0].offset, data)])


def overwrite(site, at, data):
    new = [stored(site, at, data)]
    site.run(CONTENTS.write, site.ino("f"), site.inode("f"), new, site.now(), scan=True)


@pytest.mark.parametrize("is_collected", [False, True])
def test_a_write_at_another_site_does_not_undo_a_defragmentation(sites, monkeypatch, is_collected):
    a, b = sites
    join(b, layout(b)[:16])
    overwrite(a, 60, b"XX")
    a.cycle()
    find = SharedState.find
    earlier = finish(b.replica.state.vector())
    root = b.root

    async def find_unless_collected(self, file_id):
        if is_collected and b.root != root and await self.vector() == earlier:
            raise NotFound("the tree node was collected")
        return await find(self, file_id)

    monkeypatch.setattr(SharedState, "find", find_unless_collected)
    b.cycle(a.root)
    assert b.files() == a.files()
    assert len(layout(b)) == (32 if is_collected else 17)


def test_an_s3_object_gets_the_extents_that_its_mark_describes(sites):
    a, b = sites
    join(b, layout(b)[:16])
    overwrite(a, 60, b"XX")
    a.run(set_xattr, a.ino("f"), CONTENT_XATTR, a.run(content_mark, a.ino("f")), a.now())
    converge(a, b)
    assert b.run(is_marked, b.ino("f"))


@pytest.mark.parametrize("seed", range(20))
def test_sites_with_different_layouts_have_the_same_content(sites, seed):
    random = Random(seed)
    for _ in range(12):
        writer, other = random.sample(sites, 2)
        for _ in range(random.randint(1, 2)):
            site = random.choice(sites)
            if run := layout(site)[random.randrange(20) :][: random.randint(2, 5)]:
                join(site, run)
            at, ino = random.randrange(70), writer.ino("f")
            match random.choice(["write", "write", "punch", "truncate"]):
                case "write":
                    overwrite(writer, at, b"%d" % random.randrange(1000))
                case "punch":
                    writer.run(CONTENTS.clear, ino, at, at + 3, writer.now())
                case "truncate":
                    writer.run(CONTENTS.truncate, ino, 40 + at // 2, writer.now())
            writer.cycle()
            if random.random() < 0.5:  # The version is merged, but applied only with the next one.
                finish(other.replica.capture(other.volume.checkpoint(), other.now()))
                other.store.roots[".incoming"] = writer.root
                finish(other.replica.merge(".incoming", other.now()))
        expected = writer.tree()
        assert converge(*sites) == expected
