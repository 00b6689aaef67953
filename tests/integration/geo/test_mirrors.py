"""Mirrors on real processes: a database's failover and failback, read-only mounts, and metrics."""

import contextlib
import math
import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from dfs.geo.mirror import MAX_COMMIT
from tests.support.clusters.geoclusters import GEO_TIMEOUT, contents, linked, scrape, wait_for_equal
from tests.support.services.postgresserver import Postgres, directory
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]


def test_a_read_only_mount_follows_small_and_large_changes(seoul, busan):
    files = {"kept": os.urandom(200_000), "changed": b"one", "deleted": b"soon"}
    with (
        linked("mirror", seoul, busan, files) as volume,
        busan.mounted(volume, "--read-only") as top,
        open(top / "kept", "rb", buffering=0) as held,
    ):
        assert contents(top) == files
        with pytest.raises(OSError, match="Read-only file system"):
            (top / "new").write_bytes(b"no")

        def assert_still_readable():
            os.posix_fadvise(held.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert os.pread(held.fileno(), 1 << 20, 0) == files["kept"]

        seoul.write(volume, small := {"changed": b"two", "new": b"yes"})
        seoul.dfs("rm", f"{volume}:/deleted")
        del files["deleted"]
        files |= small
        wait_for_equal(partial(contents, top), files)
        assert_still_readable()

        # Files of this size are stored in the tree, so their data counts towards a commit.
        large = {f"f{i}": os.urandom(4000) for i in range(MAX_COMMIT // 4000 + 50)}
        large["changed"] = b"six"
        seoul.dfs("mirror", "pause", volume)
        seoul.write(volume, large)
        seoul.dfs("mirror", "resume", volume)

        def has_switched():
            assert (top / "kept").read_bytes() == files["kept"]
            return (top / "f0").exists()

        wait_until(has_switched, GEO_TIMEOUT, "the large change arrives")
        wait_for_equal(partial(contents, top), files | large)
        assert_still_readable()
        seoul.write(volume, {"last": b""})
        wait_until((top / "last").exists, GEO_TIMEOUT, "the mount still follows")


def test_a_mirror_refuses_writes(seoul, busan, tmp_path):
    (source := tmp_path / "source").write_bytes(b"no")
    (where := tmp_path / "m").mkdir()
    busan.mounts.append(where)  # in case it is not refused
    with linked("mirror", seoul, busan, {"file": b"kept"}) as volume:
        busan.dfs("snapshot", "create", volume, "own")
        for command in (
            ("put", source, f"{volume}:/new"),
            ("rm", f"{volume}:/file"),
            ("restore", f"{volume}:/file", "--at", "own", "--to", f"{volume}:/new"),
            ("snapshot", "rollback", volume, "own"),
            ("mount", volume, where),
            ("mount", volume, where, "--exclusive"),
        ):
            assert "is a read-only mirror of seoul" in busan.refused(*command), command
        busan.dfs("user", "add", "kim", "--grant", f"{volume}:rw", "-o", tmp_path / "kim.dfs")
        error = busan.refused("--cluster", tmp_path / "kim.dfs", "rm", f"{volume}:/file")
        assert "read-only" in error
        assert busan.read(volume) == {"file": b"kept"}


def test_the_lag_is_in_the_metrics_and_the_status(seoul, busan):
    addresses = {site: site.metrics_address() for site in (seoul, busan)}

    def metrics(site):
        return {
            sample.name.removeprefix("dfs_geo_"): sample.value
            for sample in scrape(addresses[site])
            if sample.name.startswith("dfs_geo_") and sample.labels["volume_id"] == ids[site]
        }

    with linked("mirror", seoul, busan, {"file": os.urandom(100_000)}) as volume:
        ids = {site: site.json("volume", "info", volume)["id"] for site in addresses}
        for site, lag in ((seoul, "send_lag_seconds"), (busan, "receive_lag_seconds")):
            site.wait_for_status("mirror", volume)
            found = metrics(site)
            assert [name for name in found if "lag" in name] == [lag]
            assert 0 <= found[lag] < math.inf
            assert (found["link_up"], found["paused"]) == (1, 0)
        assert found["fetched_bytes_total"] >= 100_000
        status = busan.json("mirror", "status", volume)
        (peer,) = status["peers"]
        assert (status["role"], peer["role"], peer["name"]) == ("mirror", "source", "seoul")
        assert peer["receive_lag"] >= 0
        assert peer["send_lag"] is None

        seoul.dfs("mirror", "pause", volume)
        high = found[lag] + 5
        wait_until(lambda: metrics(seoul)["paused"], GEO_TIMEOUT, "the pause shows")
        wait_until(lambda: not metrics(busan)["link_up"], GEO_TIMEOUT, "the link is down")
        wait_until(lambda: metrics(busan)[lag] > high, GEO_TIMEOUT, "the lag grows")
        seoul.dfs("mirror", "resume", volume)
        wait_until(lambda: metrics(busan)[lag] < high, GEO_TIMEOUT, "the lag shrinks")


@contextlib.contextmanager
def database(site, volume, base, *, create=False):
    """A running server on an exclusive mount. It is stopped afterwards, unless it was killed."""
    data = site.mount(volume, base / site.name, "--exclusive")
    pg = Postgres(base, data)
    if create:
        shutil.chown(data, "postgres", "postgres")
        pg.create("--auth=trust", "--wal-segsize=1")
    pg.start()
    try:
        yield pg
        if pg.server.poll() is None:
            pg.stop()
            site.umount(data)
    finally:
        if pg.server.poll() is None:
            pg.kill()


def rows(pg):
    return {tuple(map(int, row.split("|"))) for row in pg.sql("TABLE acked").split()}


@pytest.mark.needs("postgres")
def test_a_database_fails_over_and_back(seoul, busan):
    acknowledged, stopping = set(), threading.Event()

    def wait_for_commits():
        wanted = len(acknowledged) + 20
        wait_until(lambda: len(acknowledged) > wanted, GEO_TIMEOUT, "the writer commits")

    with directory() as base, linked("mirror", seoul, busan) as volume:
        with ThreadPoolExecutor() as load, database(seoul, volume, base, create=True) as pg:
            pg.run("pgbench", "-i")
            pg.sql("CREATE EXTENSION amcheck; CREATE TABLE acked (w int, n int)")
            load.submit(pg.writer, acknowledged, stopping, 0.05)
            load.submit(pg.run, "pgbench", "-n", "-c", 2, "-T", 900, "--rate", 20, timeout=None)
            wait_for_commits()
            mirrored = set(acknowledged)
            seoul.wait("mirror", volume)
            wait_for_commits()
            os.kill(pg.server.pid, signal.SIGSTOP)  # It must not react to the loss of its mount.
            seoul.kill_all()
            pg.kill()

        assert "is writable here" in busan.dfs("mirror", "promote", volume).stdout
        with database(busan, volume, base) as pg:
            recovered = rows(pg)
            print(f"the failover lost {len(acknowledged - recovered)} of {len(acknowledged)} rows")
            assert mirrored <= recovered == {(1, n + 1) for n in range(len(recovered))}
            assert int(pg.sql("SELECT count(*) FROM pgbench_history"))
            pg.check_pgbench()
            seoul.up()
            seoul.wait_for_status("mirror", volume, "both sides are writable.*dfs mirror demote")
            seoul.dfs("mirror", "demote", volume)
            pg.sql("INSERT INTO acked VALUES (2, 1)")

        busan.wait("mirror", volume)
        busan.dfs("mirror", "demote", volume)
        seoul.dfs("mirror", "promote", volume)
        with database(seoul, volume, base) as pg:
            assert rows(pg) == recovered | {(2, 1)}
            pg.check_pgbench()
        seoul.wait("mirror", volume)

        # The commits that never reached the mirror are in the snapshot of the demotion.
        seoul.dfs("volume", "clone", "--snapshot", seoul.saved_snapshot(volume), volume, "rescued")
        with database(seoul, "rescued", base) as pg:
            assert acknowledged <= rows(pg)
