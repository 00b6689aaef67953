"""Bad input and faults of real sites and mirrors. Each gives a clear error, and loses nothing."""

import contextlib
import os
import re
import shutil
import signal
import subprocess

import pytest

from tests.support.clusters.geoclusters import GEO_TIMEOUT, LoopbackSite, linked, running, scrape
from tests.support.clusters.localcluster import wait_gone
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.plugins.tiers import tiered
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full
both_kinds = pytest.mark.parametrize("kind", tiered(["site", "mirror"], default=0, full=1))


def some_files(prefix):
    return {f"{prefix}-small": os.urandom(100), f"{prefix}-large": os.urandom(100_000)}


def written(site, volume, prefix):
    site.write(volume, files := some_files(prefix))
    return files


def assert_converges(kind, here, there, volume, files):
    if kind == "site":
        here.sync(volume)
    else:
        here.wait(kind, volume)
    for site in (here, there):
        assert site.read(volume) == files
        site.wait_for_status(kind, volume)


@contextlib.contextmanager
def killed(site):
    site.kill("node1")
    try:
        yield
    finally:
        site.up()


def test_a_wrong_file_for_the_other_cluster_changes_nothing(seoul, busan, tmp_path):
    def inventory():
        volumes = [[v["name"] for v in site.json("volume", "list")] for site in (seoul, busan)]
        return volumes, [site.json("user", "list") for site in (seoul, busan)]

    seoul.dfs("volume", "create", "lone")
    busan.dfs("user", "add", "plain", "--keys", "k", "-o", tmp_path / "plain")
    busan.dfs("user", "add", "former", "--admin", "-o", tmp_path / "former")
    busan.dfs("user", "revoke", "former")
    (tmp_path / "noise").write_bytes(bytes(range(256)))
    (tmp_path / "cut").write_bytes((tmp_path / "plain").read_bytes()[:-200])
    before = inventory()
    for kind, file, message in (
        ("site", tmp_path / "absent", "there is no cluster file .*absent"),
        ("mirror", tmp_path / "noise", "cluster file .*noise"),
        ("site", tmp_path / "cut", "cut is damaged"),
        ("mirror", seoul.dir, "both ends are the same cluster"),
        ("site", tmp_path / "plain", "operator access"),
        ("mirror", tmp_path / "former", "former is no longer valid"),
    ):
        error = seoul.refused(kind, "add", "lone", "busan", "--to", file)
        assert re.search(message, error)
    assert inventory() == before
    assert " add`" in seoul.refused("site", "status", "lone")


@both_kinds
def test_a_revoked_credential_is_renewed(seoul, busan, kind):
    with linked(kind, seoul, busan, files := some_files("old")) as volume:
        (user,) = re.findall(rf"(geo-busan-\w+).*\b{volume}\b", seoul.dfs("user", "list").stdout)
        seoul.dfs("user", "revoke", user)
        busan.wait_for_status(kind, volume, f"^seoul: .*renew the link with `dfs {kind} ")
        new = written(seoul, volume, "new")
        error = seoul.refused(kind, "wait", volume, "--timeout", "3s")
        assert "not in sync with busan" in error
        assert busan.read(volume) == files
        if kind == "site":
            seoul.dfs("site", "link", volume, "--with", busan.dir)
        else:
            seoul.add(kind, volume, busan)
        assert_converges(kind, seoul, busan, volume, files | new)


@pytest.mark.slow
@both_kinds
def test_an_unreachable_peer_catches_up(seoul, busan, kind):
    with linked(kind, seoul, busan, {"deleted": b"meanwhile"}) as volume:
        with killed(busan):
            files = written(seoul, volume, "new")
            seoul.dfs("rm", f"{volume}:/deleted")
            seoul.wait_for_status(kind, volume, "^busan: .*answers")
            error = seoul.refused(kind, "wait", volume, "--timeout", "1s")
            assert re.search("not in sync with busan .*answers", error)
            error = seoul.refused("--timeout", 10, kind, "add", volume, "x", "--to", busan.dir)
            assert str(busan.dir) in error
        assert_converges(kind, seoul, busan, volume, files)


class OldSite(LoopbackSite, Versions):
    """A site of the release in `tree`."""


@pytest.mark.slow
def test_an_older_peer_is_refused_until_it_is_upgraded(seoul, released_with_survive, tmp_path):
    old = OldSite(tmp_path, "old")
    old.tree = released_with_survive
    try:
        old.init().up()
        seoul.dfs("volume", "create", "early")
        files = written(seoul, "early", "new")
        for kind in ("site", "mirror"):
            error = seoul.refused(kind, "add", "early", "old", "--to", old.dir)
            assert re.search("node1 of old: .*upgrade all metadata daemons", error)
        assert old.json("volume", "list") == []
        old.exchange("node1", ROOT)
        seoul.add("site", "early", old)
        assert_converges("site", seoul, old, "early", files)
        seoul.dfs("site", "remove", "early", "seoul")
    finally:
        old.destroy()


@pytest.mark.mount
@pytest.mark.parametrize(
    ("kind", "directory"),
    [
        ("site", "chunks"),
        pytest.param("site", "metadata", marks=pytest.mark.slow),
        pytest.param("mirror", "chunks", marks=pytest.mark.slow),
        pytest.param("mirror", "metadata", marks=pytest.mark.slow),
    ],
)
def test_a_full_disk_stops_fetching_until_there_is_space(seoul, tmp_path, kind, directory):
    """A disk counts as full with less than 256 MiB free."""
    small = LoopbackSite(tmp_path, "small").init()
    disk = small.dir / "node1" / directory
    try:
        shutil.copytree(disk, tmp_path / "formatted")
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2g", "dfs", disk], check=True)
        small.mounts.append(disk)
        shutil.copytree(tmp_path / "formatted", disk, dirs_exist_ok=True)
        with linked(kind, seoul, small.up(), files := some_files("old")) as volume:
            subprocess.run(["mount", "-o", "remount,size=200m", disk], check=True)
            new = {}

            def has_stopped():  # Like a mount, the worker checks a roomy disk only every 30 s.
                new.update(written(seoul, volume, f"new{len(new)}"))
                return small.dfs(kind, "status", volume, check=False).returncode

            wait_until(has_stopped, GEO_TIMEOUT, "fetching stops")
            small.wait_for_status(kind, volume, "full.*add capacity")
            seoul.wait_for_status(kind, volume, "^small: .*full.*add capacity")
            assert files.items() <= small.read(volume).items()
            subprocess.run(["mount", "-o", "remount,size=2g", disk], check=True)
            assert_converges(kind, seoul, small, volume, files | new)
    finally:
        small.destroy()


def take_image(site, image):
    with killed(site):
        subprocess.run(["cp", "-a", site.dir / "node1", image], check=True)


def restore_image(site, image):
    with killed(site):
        shutil.rmtree(site.dir / "node1")
        image.rename(site.dir / "node1")


def test_a_restored_site_gets_its_own_changes_back(seoul, busan, tmp_path):
    with linked("site", seoul, busan, {"deleted": b"old", "changed": b"old"}) as volume:
        take_image(seoul, tmp_path / "image")
        seoul.write(volume, files := some_files("forgotten") | {"changed": b"new"})
        seoul.dfs("rm", f"{volume}:/deleted")
        seoul.wait("site", volume)
        with killed(busan):  # The restored site makes changes before it learns what it has lost.
            restore_image(seoul, tmp_path / "image")
            assert seoul.read(volume) == {"deleted": b"old", "changed": b"old"}
            files |= written(seoul, volume, "restored")
        files |= written(busan, volume, "busan")
        assert_converges("site", seoul, busan, volume, files)


@pytest.mark.parametrize("choice", tiered(["follow", "fail over"], default=0, full=1))
def test_a_mirror_stops_if_its_source_is_restored(seoul, busan, tmp_path, choice):
    with linked("mirror", seoul, busan, old := some_files("old")) as volume:
        take_image(seoul, tmp_path / "image")
        files = {busan: old | written(seoul, volume, "forgotten")}
        seoul.wait("mirror", volume)
        restore_image(seoul, tmp_path / "image")
        files[seoul] = old | written(seoul, volume, "restored")
        for site in (busan, seoul):
            site.wait_for_status("mirror", volume, "restored from an image.*promote.*demote")
        assert busan.read(volume) == files[busan]
        source, mirror = (seoul, busan) if choice == "follow" else (busan, seoul)
        if source is busan:
            busan.dfs("mirror", "promote", "--force", volume)
        mirror.dfs("mirror", "demote", volume)
        assert_converges("mirror", source, mirror, volume, files[source])
        assert mirror.read(volume, at=mirror.saved_snapshot(volume)) == files[mirror]


@pytest.mark.slow
@both_kinds
def test_killed_workers_are_replaced(seoul, busan, kind):
    """Both workers die as soon as the metrics show that a transfer has begun."""
    address = busan.metrics_address()

    def fetched():
        return sum(s.value for s in scrape(address) if s.name == "dfs_geo_fetched_bytes_total")

    with linked(kind, seoul, busan) as volume:
        workers, before = [site.worker()[1] for site in (busan, seoul)], fetched()
        seoul.dfs(kind, "pause", volume)
        seoul.write(volume, files := {f"f{i}": os.urandom(100_000) for i in range(200)})
        seoul.dfs(kind, "resume", volume)
        wait_until(lambda: fetched() > before, GEO_TIMEOUT, "the transfer begins")
        for pid in workers:
            os.kill(pid, signal.SIGKILL)
            wait_gone(pid, GEO_TIMEOUT)
        files |= written(busan if kind == "site" else seoul, volume, "later")
        assert_converges(kind, seoul, busan, volume, files)
        assert re.search(" geo +running ", busan.dfs("node", "workers").stdout)


@both_kinds
def test_another_node_takes_over_the_worker(seoul, tmp_path, kind):
    with (
        running(tmp_path, "three", nodes=3) as three,
        linked(kind, seoul, three, files := some_files("old")) as volume,
    ):
        node, pid = three.worker()
        three.kill(node)
        wait_gone(pid, GEO_TIMEOUT)
        files |= written(seoul, volume, "seoul")
        seoul.wait(kind, volume)  # No client of the damaged cluster prompts the failover.
        assert three.worker()[0] != node
        if kind == "site":
            files |= written(three, volume, "three")
        assert_converges(kind, seoul, three, volume, files)
        three.up(node)
