"""Three sites in network namespaces keep writing through a partition, and converge afterwards.

A site is a cluster with its own writable copy of the volume. `tops` has the mount point of each
site, and `wanted` maps each path to the (mode, mtime, SHA-256) that all sites must end up with.
"""

import hashlib
import os
import random
import stat
import time

import pytest

from tests.support.clusters.geoclusters import (
    GEO_TIMEOUT,
    describe,
    described,
    sites_on,
    untagged,
    wait_for_equal,
)
from tests.support.rig.machines import Rig

pytestmark = pytest.mark.mount

MTIME = 1_700_000_000 * 10**9
EDITED = [f"old/edited-{i}" for i in range(50)]
CONTESTED = EDITED + [f"old/created-{i}" for i in range(50)]


def write(top, name, author):
    """Write a file whose content depends on its name and author. Returns what `describe` must say."""
    chance = random.Random(f"{name} {author}")
    content = chance.randbytes(40_000 if chance.random() < 0.05 else chance.randrange(10, 2000))
    mode = random.Random(name).choice((0o644, 0o600, 0o755))
    mtime = MTIME + chance.randrange(10**9)
    path = top / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content)
    path.chmod(mode)
    os.utime(path, ns=(mtime, mtime))
    return stat.S_IFREG | mode, mtime, hashlib.sha256(content).hexdigest()


def write_own(top, author, numbers):
    """Write files that no other site has, into directories that the other side creates too."""
    names = [f"d{i // 100}/{author}-{i}" for i in numbers]
    return {name: write(top, name, author) for name in names}


def files_of(tree):
    files = {name: each for name, each in tree.items() if not stat.S_ISDIR(each[0])}
    found = {untagged(name): each for name, each in files.items()}
    assert len(found) == len(files), "a site has two conflict copies of a file"
    return found


@pytest.mark.parametrize(
    "count",
    [pytest.param(200, marks=pytest.mark.full), pytest.param(10_000, marks=pytest.mark.slow)],
)
def test_three_sites_converge_after_a_partition(tmp_path, count):
    """The ship is cut off from Seoul and Busan. Each side writes `count` files and 100 conflicts."""
    timeout = GEO_TIMEOUT + count // 10
    with Rig(tmp_path, ["seoul", "busan", "ship"]) as rig, sites_on(rig) as sites:
        seoul, busan, ship = sites
        seoul.dfs("volume", "create", "v")
        seoul.add("site", "v", busan)
        busan.add("site", "v", ship)
        seoul.dfs("site", "link", "v", "--with", ship.dir)
        tops = {site: site.mount("v", tmp_path / site.name / "m") for site in sites}
        old = [*EDITED, "old/deleted", "old/renamed", "old/kept"]
        wanted = {name: write(tops[seoul], name, "before") for name in old}
        seoul.wait("site", "v")
        wait_for_equal(lambda: files_of(described(tops[ship])), wanted)

        rig.network.cut(["ship"])
        first, second = range(count // 2), range(count // 2, count)
        wanted |= write_own(tops[seoul], "seoul", first) | write_own(tops[ship], "ship", first)
        ship.umount(tops[ship])
        ship.kill("ship", ship.running("ship"))
        ship.up("ship")
        user = tmp_path / "sailor.dfs"
        ship.dfs("user", "add", "sailor", "--grant", "v:rw", "-o", user)
        ship.mount("v", tops[ship], "--cluster", user, "--pid-file", ship.dir / "run/sailor.pid")
        wanted |= write_own(tops[busan], "busan", second) | write_own(tops[ship], "ship", second)

        authors = {}
        for i, name in enumerate(CONTESTED):
            ashore = (seoul, busan)[i % 2]
            # The winner writes last and keeps the name. The loser's file becomes a conflict copy.
            loser, winner = (ashore, ship) if i % 4 < 2 else (ship, ashore)
            for site, result in ((loser, f"{name}.conflict-{loser.name}"), (winner, name)):
                (tops[site] / name).write_text(f"{name} from {site.name}")
                wanted[result] = describe(tops[site] / name)
            authors[f"/{name}"] = [winner.name, loser.name]
        for site in (seoul, ship):  # Equal content makes no conflict.
            wanted["old/equal"] = write(tops[site], "old/equal", "both")
        (tops[seoul] / "old/deleted").unlink()
        (tops[ship] / "old/renamed").rename(tops[ship] / "d0/renamed")
        wanted["d0/renamed"] = write(tops[busan], "old/renamed", "busan")
        del wanted["old/deleted"], wanted["old/renamed"]

        one = "--sites", 1, "--timeout", f"{timeout}s"
        assert "reached seoul\n" in busan.dfs("site", "wait", "v", *one, timeout=2 * timeout).stdout
        seoul.wait_for_status("site", "v", r"^ship: .*answers")
        assert not (tops[seoul] / "d0/ship-0").exists()
        assert not (tops[ship] / "d0/seoul-0").exists()

        rig.heal()
        began = time.monotonic()
        ship.sync("v", timeout)
        print(
            f"healing took {time.monotonic() - began:.1f} s at a load of {os.getloadavg()[0]:.1f}"
        )
        for site in (seoul, busan):  # The repairs of names are changes too.
            site.sync("v", timeout)

        tree = described(tops[seoul])
        wait_for_equal(lambda: files_of(tree), wanted, 0)
        for site in (busan, ship):
            wait_for_equal(lambda top=tops[site]: described(top), tree, 20)
        for site in sites:
            listed = site.json("conflicts", "v")
            assert {c["path"]: [v["site"] for v in c["versions"]] for c in listed} == authors
            site.assert_sound("v")
            site.umount(tops[site])
