"""One claim keeps rewriting its data on small disks, and the cluster's other users do not notice.

Metadata and chunks share the disk of each of three nodes. A disk's *spare* space is what it has
left before the level `near`, at which it refuses keys.
"""

import contextlib
import os
import shutil
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random

import pytest

import dfs.blocking
from dfs.client.history.restore_points import current_state, reference
from dfs.client.opening import find_history
from tests.support.clusters.smalldisks import MIB, SHARED, SmallDisks
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.full,
    pytest.mark.kernel_transport("slow, and about disks of servers"),
]

DISK = 1200 * MIB
NEAR = 768 * MIB  # the free space of a small disk at that level
SPARE = 128 * MIB
LOGS = 96 * MIB  # what the journal and the metadata store of a new node gain in the long run
TABLE = 24 * MIB
RATE = 10 * MIB  # bytes that the claim writes in a second, at most
CLAIM = ("--exclusive", "--hard")
POLICY = "1s:1h 1h:1d 1d:30d"  # Every GC cycle adds a restore point.


@pytest.fixture
def small(tmp_path):
    with contextlib.closing(SmallDisks(tmp_path, DISK, shared=True)) as disks:
        disks.up()
        yield disks


def history_of(cluster, volume):
    _, points = cluster.ask(partial(find_history, volume=volume))
    return points.history


def add_version(cluster, volume, content):
    """Write a file, and return the restore point that has it."""
    cluster.dfs("put", "--force", "-", f"{volume}:/report", input=content, text=False)
    info, _ = cluster.ask(partial(find_history, volume=volume))
    root = cluster.ask(partial(current_state, volume_id=info.volume_id)).root
    cluster.dfs("gc", "run")
    wait_until(lambda: root in [x.root for x in history_of(cluster, volume)], 90, "a restore point")
    return history_of(cluster, volume)[-1]


def rewrite(path, total):
    """Overwrite a file until `total` bytes are written, and return its last content."""
    random = Random(10)
    content = bytearray(TABLE)
    with open(path, "wb", buffering=0) as file:
        for written in range(0, total, MIB):
            due = time.monotonic() + MIB / RATE
            offset = written % TABLE
            content[offset : offset + MIB] = block = random.randbytes(MIB)
            assert os.pwrite(file.fileno(), block, offset) == MIB
            os.fsync(file.fileno())
            time.sleep(max(0, due - time.monotonic()))
    return content


def insert_rows(path, is_over):
    """Commit one row after the other, and return their number."""
    rows = 0
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("CREATE TABLE orders (body BLOB)")
        while not is_over():
            database.execute("INSERT INTO orders VALUES (?)", (Random(rows).randbytes(2000),))
            rows += 1
            time.sleep(0.25)
    return rows


def put_keys(cluster, is_over):
    """Store one key after the other, and return their number."""
    count = 0
    with dfs.blocking.connect(cluster.dir / "cluster.json") as keys:
        while not is_over():
            keys.put(b"key%d" % count, b"value")
            count += 1
            time.sleep(0.25)
    return count


def spare_space(small):
    return min(shutil.disk_usage(disk).free for disk in small.disks.values()) - NEAR


@pytest.mark.parametrize(
    ("spare", "space"),
    [(SPARE, SPARE), pytest.param(SPARE + LOGS, NEAR + SPARE + LOGS, marks=pytest.mark.slow)],
    ids=["spare", "free"],
)
def test_a_claim_that_rewrites_ten_times_the_space_harms_no_other_user(
    small, tmp_path, spare, space
):
    cluster = small.cluster
    for volume in ("busy", "database", "quiet"):
        # With this quota, the disks limit the history before its budget does.
        cluster.dfs("volume", "create", "--quota-bytes", "1GiB", "--history", POLICY, volume)
    reports = [Random(seed).randbytes(2 * MIB) for seed in range(3)]
    versions = {add_version(cluster, "quiet", report): report for report in reports}
    busy = cluster.mount("busy", tmp_path / "busy", *CLAIM)
    shop = cluster.mount("database", tmp_path / "database", *CLAIM)
    small.fill(SHARED, NEAR + spare)

    with ThreadPoolExecutor(3) as pool:
        table = pool.submit(rewrite, busy / "table", 10 * space)
        rows = pool.submit(insert_rows, shop / "shop.db", table.done)
        keys = pool.submit(put_keys, cluster, table.done)
        least = spare
        while not table.done():
            least = min(least, spare_space(small))
            time.sleep(0.1)
    # This figure depends on the collector's share of the CPU. The scenario `year` asserts it.
    print(f"the least spare space was {least // MIB} MiB")

    assert rows.result() > 0
    assert keys.result() > 0
    wait_until(lambda: spare_space(small) > 0, 60, "history leaves the disks below `near`")
    assert cluster.dfs("cat", "busy:/table", text=False).stdout == table.result()
    cluster.umount(shop)
    cluster.mount("database", shop)
    with contextlib.closing(sqlite3.connect(shop / "shop.db")) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert database.execute("SELECT count(*) FROM orders").fetchall() == [(rows.result(),)]
    logs = "".join(cluster.log(node, "metadata") for node in cluster.nodes)
    expiries = [line for line in logs.splitlines() if "volume quiet: expiring" in line]
    assert set(history_of(cluster, "quiet")) >= set(versions), expiries
    for state, content in versions.items():
        found = cluster.dfs("cat", "--at", reference(state), "quiet:/report", text=False)
        assert found.stdout == content
