"""Real processes and real faults: kill -9, stopped nodes, flipped bits, lost quorum."""

import hashlib
import os
import random
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from dfs.base.hashing import digest
from dfs.client.connect import ClusterRef, connect
from dfs.errors import DfsError
from tests.integration.cluster.corruption import flip_a_byte
from tests.support.clusters.replicas import complete_replicas
from tests.support.plugins.tiers import tiered
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount


def make_tree(root, files, seed):
    rnd = random.Random(seed)
    for i in range(files):
        d = root / f"dir{i % 11}"
        d.mkdir(parents=True, exist_ok=True)
        (d / f"file{i}").write_bytes(
            rnd.randbytes(rnd.choice([0, 300, 4000, 9000, 70_000, 700_000]))
        )
    return root


def hashes(root):
    return {
        str(p.relative_to(root)): hashlib.sha256(p.read_bytes()).hexdigest()
        for p in sorted(root.rglob("*"))
        if p.is_file()
    }


@pytest.mark.parametrize("victim", tiered(["node1", "node2", "node3"], default=0, full=2))
def test_a_copy_survives_the_death_of_one_node(cluster, tmp_path, victim):
    src = make_tree(tmp_path / "src", 150, seed=int(victim[-1]))
    cluster.dfs("volume", "create", "v")
    mnt = cluster.mount("v", tmp_path / "m")
    copy = subprocess.Popen(["cp", "-r", src, mnt / "copy"], stderr=subprocess.PIPE, text=True)
    wait_until(lambda: len(list(mnt.glob("copy/*/*"))) > 20, what="the copy gets going")
    cluster.kill(victim)
    _, err = copy.communicate(timeout=120)
    assert copy.returncode == 0, err
    assert hashes(mnt / "copy") == hashes(src)
    cluster.up(victim)

    def caught_up():
        nodes = {n["name"]: n for n in cluster.status()["nodes"]}
        return all(nodes[victim]["roles"][r]["up"] for r in ("metadata", "chunkserver"))

    wait_until(caught_up, what="the node is back")
    cluster.umount(mnt)
    cluster.mounts.remove(mnt)
    # The other two nodes die in turn. Data written while the victim was down stays readable.
    wait_until(
        lambda: cluster.dfs("fsck", "v", "--all-copies", check=False).returncode == 0,
        timeout=60,
        what="every chunk has all its copies again",
    )
    cluster.mount("v", tmp_path / "m2")
    assert hashes(tmp_path / "m2" / "copy") == hashes(src)


@pytest.mark.full
def test_synced_data_survives_killing_all_processes_at_a_random_moment(cluster, tmp_path, request):
    """Synced files are intact, and the rest is a prefix. DFS_KILL_ROUNDS sets the number of rounds."""
    rounds = int(os.environ.get("DFS_KILL_ROUNDS", 50 if request.config.getoption("--slow") else 3))
    rnd = random.Random(4)
    cluster.dfs("volume", "create", "v")
    mnt = tmp_path / "m"
    cluster.mount("v", mnt)
    written = {}  # name -> digest of each file that was synced before a kill
    for round_no in range(rounds):
        stop = threading.Event()
        started = []
        synced = []

        def writer(round_no=round_no, stop=stop, started=started, synced=synced):
            r = random.Random(round_no)
            try:
                os.mkdir(mnt / f"r{round_no}")
                for i in range(10_000):
                    if stop.is_set():
                        return
                    name = f"r{round_no}/f{i:04d}"
                    data = r.randbytes(r.choice([10, 4000, 5000, 100_000]))
                    started.append((name, data))
                    with open(mnt / name, "wb") as f:
                        f.write(data)
                        f.flush()
                        if i % 3 == 0:
                            os.fsync(f.fileno())
                            synced.append((name, data))
            except OSError:
                return

        t = threading.Thread(target=writer)
        t.start()
        time.sleep(0.1 + rnd.random() * 0.5)
        cluster.kill_all()
        stop.set()
        t.join(30)
        assert not t.is_alive(), "the writer hangs on a dead mount"
        cluster.up()
        cluster.mount("v", mnt)
        there = sorted(os.listdir(mnt / f"r{round_no}")) if (mnt / f"r{round_no}").exists() else []
        names = [n.split("/")[1] for n, _ in started]
        # The files form a prefix: none exists while an older one is missing.
        assert there == names[: len(there)], f"round {round_no}: {there[-3:]} of {names[-3:]}"
        last_synced = max((names.index(n.split("/")[1]) for n, _ in synced), default=-1)
        assert len(there) > last_synced, f"round {round_no}: an fsynced name is lost"
        content = dict(started)
        for i, name in enumerate(there):
            got = (mnt / f"r{round_no}" / name).read_bytes()
            want = content[f"r{round_no}/{name}"]
            if i <= last_synced:
                assert got == want, (
                    f"round {round_no}: {name} was complete before an fsync, now {len(got)} of {len(want)}"
                )
            else:
                assert want[: len(got)] == got, f"round {round_no}: {name} is torn"
        for name, want in written.items():
            assert hashlib.sha256((mnt / name).read_bytes()).digest() == want, (
                f"round {round_no}: {name}"
            )
        for n, d in synced:
            written[n] = hashlib.sha256(d).digest()
        if len(written) > 150:
            for n in list(written)[:-150]:
                del written[n]
        if round_no % 10 == 9:
            cluster.dfs("fsck", "v")
    cluster.umount(mnt)
    cluster.mounts.clear()


@pytest.mark.full
def test_flipped_bytes_in_a_segment_are_never_read(cluster, tmp_path):
    cluster.dfs("volume", "create", "v")
    data = random.Random(1).randbytes(6 << 20)
    (tmp_path / "in").write_bytes(data)
    cluster.dfs("put", tmp_path / "in", "v:/in")
    complete_replicas(cluster, "v")
    cluster.down("node2")
    segments = sorted((cluster.dir / "node2" / "chunks").rglob("*.seg"))
    assert segments, list((cluster.dir / "node2" / "chunks").rglob("*"))
    big = max(segments, key=lambda p: p.stat().st_size)
    for at in (2 << 20, 3 << 20, 5 << 20):
        flip_a_byte(big, at)
    cluster.up("node2")
    for _ in range(4):
        (tmp_path / "out").unlink(missing_ok=True)  # or its data would be reused, and not read
        cluster.dfs("get", "v:/in", tmp_path / "out", "--force")
        assert (tmp_path / "out").read_bytes() == data

    # Each reader chooses its own replica, so force one to read from node2.
    for n in ("node1", "node3"):
        cluster.kill(n, ["chunkserver"])
    (tmp_path / "out").unlink(missing_ok=True)  # or its data would be reused, and not read
    cluster.dfs("get", "v:/in", tmp_path / "out", "--force", check=False, timeout=200)
    cluster.up()

    def reported():
        return any(
            "corrupt" in e["text"] or "quarantine" in e["text"] for e in cluster.status()["errors"]
        )

    wait_until(reported, what="`dfs cluster status` reports the bad copy")
    wait_until(
        lambda: cluster.dfs("fsck", "v", "--all-copies", check=False).returncode == 0, 60, "repair"
    )
    (tmp_path / "out").unlink(missing_ok=True)  # or its data would be reused, and not read
    cluster.dfs("get", "v:/in", tmp_path / "out", "--force")
    assert (tmp_path / "out").read_bytes() == data


@pytest.mark.full
def test_a_lost_quorum_gives_a_timely_error_and_the_mount_recovers(cluster, tmp_path):
    cluster.dfs("volume", "create", "v")
    mnt = cluster.mount("v", tmp_path / "m", "--soft")
    (mnt / "before").write_text("x")
    cluster.kill("node1")
    cluster.kill("node2")

    def write_durably():  # a mount with the write lease needs no quorum until it syncs
        with (mnt / "during").open("wb", buffering=0) as file:
            file.write(b"y")
            os.fsync(file.fileno())

    with ThreadPoolExecutor() as pool:  # both calls wait for a timeout, so they run concurrently
        put = pool.submit(cluster.dfs, "put", "/etc/hostname", "v:/no", check=False)
        t = time.monotonic()
        with pytest.raises(OSError, match=r"Input/output|timed out|Timeout"):
            write_durably()
        assert time.monotonic() - t < 90  # fsync, and then close, may each wait for 30 s
        bad = put.result()
    status = cluster.dfs("cluster", "status", "--json", check=False)
    assert status.returncode == 1
    assert bad.returncode == 1
    assert "quorum" in bad.stderr.lower() or "reach" in bad.stderr.lower(), bad.stderr
    assert len(bad.stderr.strip().splitlines()) == 1, bad.stderr
    cluster.up()

    def works():
        try:
            (mnt / "after").write_text("z")
        except OSError:
            return False
        return True

    wait_until(works, 60, "the mount works again")
    assert (mnt / "before").read_text() == "x"
    assert (mnt / "after").read_text() == "z"


@pytest.mark.full
def test_a_stopped_node_does_not_stop_the_cluster(cluster, tmp_path):
    cluster.dfs("volume", "create", "v")
    mnt = cluster.mount("v", tmp_path / "m")
    (mnt / "a").write_text("a")
    cluster.kill("node1", sig=signal.SIGSTOP)
    try:
        t = time.monotonic()
        (mnt / "b").write_text("b")
        assert time.monotonic() - t < 20
        assert (mnt / "a").read_text() == "a"
    finally:
        cluster.kill("node1", sig=signal.SIGCONT)
    (mnt / "c").write_text("c")
    assert sorted(os.listdir(mnt)) == ["a", "b", "c"]


def store_blobs(cluster, count, size):
    """Put blobs straight into the metadata store, as a checkpoint does with tree nodes."""

    async def main():
        async with connect(ClusterRef.load(cluster.dir / "cluster.json")) as c:
            rnd = random.Random(7)
            return await c.blobs.put_many([rnd.randbytes(size) for _ in range(count)], timeout=60)

    return trio.run(main)


def load_blobs(cluster, names):
    async def main():
        async with connect(ClusterRef.load(cluster.dir / "cluster.json")) as c:
            return await c.blobs.get_many(names, timeout=60)

    return trio.run(main)


@pytest.mark.full
def test_flipped_bytes_in_sstables_are_never_read(cluster):
    names = store_blobs(cluster, 2000, 8000)
    store_blobs(cluster, 100, 100)  # a full memtable is written out when the next batch comes
    tables = cluster.flushed("node1")
    cluster.down("node1")
    for table in tables:
        size = table.stat().st_size
        for part in (5, 3, 2):
            flip_a_byte(table, size // part)
    cluster.up("node1")
    # It would repair the damage too soon.
    cluster.dfs("node", "workers", "node1", "--pause", "storage-repair")
    # With the other nodes stopped, node1 can only return a damaged replica or fail.
    good = load_blobs(cluster, names)
    assert all(digest(blob) == name for name, blob in good.items())
    assert len(good) == len(set(names))
    for n in ("node2", "node3"):
        cluster.kill(n, ["metadata"])
    lost = 0
    for i in range(0, len(names), 100):
        try:
            some = load_blobs_quickly(cluster, names[i : i + 100])
        except DfsError:
            lost += 1
            continue
        assert all(digest(blob) == name for name, blob in some.items())
    assert lost, "no read met the damage: the test proves nothing"
    cluster.dfs("node", "workers", "node1", "--resume", "storage-repair")
    cluster.up()

    def reported():
        return any(
            "node1" in e["node"] and e["role"] == "metadata" for e in cluster.status()["errors"]
        )

    wait_until(reported, what="`dfs cluster status` reports the damage")
    again = store_blobs(cluster, 2000, 8000)  # putting the same blobs repairs the bad copies
    assert load_blobs(cluster, again).keys() == good.keys()


def load_blobs_quickly(cluster, names):
    async def main():
        async with connect(ClusterRef.load(cluster.dir / "cluster.json")) as c:
            return await c.blobs.get_many(names, timeout=2)

    return trio.run(main)
