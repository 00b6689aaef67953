"""The audits that need real programs accept intact data, and report damage."""

import shutil
import tempfile
import threading
from pathlib import Path
from random import Random

import pytest

from dfs.blocking import connect
from dfs.cluster.map import CHUNK
from tests.nemesis import volumes
from tests.nemesis.audit import Auditor
from tests.nemesis.checks import safety
from tests.nemesis.history import Kind, Ledger, acknowledged, read_history
from tests.nemesis.nodes import OPERATOR, SupervisedCluster
from tests.nemesis.plan import Plan
from tests.nemesis.programs import keys, objects, postgres, repository, service
from tests.nemesis.programs.workplace import Workplace
from tests.support.rig.machines import Rig
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full


@pytest.fixture
def place():
    """A machine whose mount is a plain directory, which the user postgres may enter."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        home = Path(name)
        home.chmod(0o1777)
        (home / "mount").mkdir()
        yield Workplace(Ledger(home, "c1"), Random(1), home)


@pytest.fixture
def node(tmp_path):
    """A cluster of one node."""
    plan = Plan(1, faults=(), clients=(), nodes=1)
    with Rig(tmp_path, []) as rig, SupervisedCluster(rig, plan) as cluster, rig[OPERATOR].entered():
        yield cluster


def reported(place):
    return "\n".join(safety.violations(read_history(place.home)))


def run_one_round(program, place):
    rounds = program(place)
    next(rounds)
    rounds.close()


@pytest.mark.needs("git")
def test_the_audit_finds_a_lost_branch_and_a_lost_commit(place):
    bare = place.mount / repository.BARE
    repository.prepare(place.mount)
    run_one_round(repository.push, place)
    repository.audit(place.ledger, place.mount)
    assert not reported(place)
    commit = (bare / "refs/heads/c1").read_text().strip()
    (bare / "refs/heads/c1").unlink()
    repository.audit(place.ledger, place.mount)
    assert "stale" in reported(place)
    shutil.rmtree(bare / "objects" / commit[:2])
    with pytest.raises(AssertionError, match="fsck"):
        repository.audit(place.ledger, place.mount)


def test_the_audit_finds_a_lost_line_of_a_service(place):
    service.prepare(place.mount)
    run_one_round(service.serve, Workplace(Ledger(place.home, "a1"), place.random, place.home))
    assert not reported(place)
    (place.mount / "a1/log").write_text("")
    service.audit(place.ledger, place.mount)
    assert "misses 1" in reported(place)


@pytest.mark.needs("root", "postgres")
def test_the_audit_finds_a_lost_row_and_an_incomplete_index(place, tmp_path):
    postgres.prepare(place.mount)
    with Rig(tmp_path, ["d1"]) as rig:
        rig["d1"].spawn(*postgres.server_command(place.home), cwd="/")
        wait_until(lambda: postgres.is_ready(place.home), 60, "PostgreSQL starts")
        run_one_round(postgres.insert, place)
        postgres.audit(place.ledger, place.home)
        assert not reported(place)
        postgres.query(place.home, "delete from t")
        postgres.audit(place.ledger, place.home)
        assert "misses 1" in reported(place)
        assert "it has 0 rows, but has counted 1" in reported(place)
        indexing = "update pg_index set indisready = {} where indrelid = 't'::regclass"
        for text in (indexing.format(False), "insert into t values ('x')", indexing.format(True)):
            postgres.query(place.home, text)
        with pytest.raises(AssertionError, match="lacks matching index tuple"):
            postgres.audit(place.ledger, place.home)


def test_the_audit_finds_a_lost_key(place, node):
    auditor = Auditor(node, place.ledger, timeout=60)
    with connect(node.file) as store:
        keys.prepare(store)
        assert keys.KeyUser(place.ledger, store, place.random).try_everything()
    auditor.check_keys()
    assert not reported(place)
    for workload, key in (("one", "one/"), ("counter", "counter/lost")):
        with place.ledger.record(workload, Kind.ADD, key, "lost"):
            pass
    auditor.check_keys()
    assert "misses 1" in reported(place)
    assert "counted 0, not 1" in reported(place)


def test_the_audit_finds_a_lost_file_a_dead_daemon_and_lost_chunks(place, node, monkeypatch):
    monkeypatch.setenv("DFS_CLUSTER", str(node.file))
    monkeypatch.setattr(objects, "FILES", ["f"])
    monkeypatch.setattr(objects, "SIZES", [1 << 20])
    auditor = Auditor(node, place.ledger, timeout=60)
    volumes.create(node, "replicated")
    run_one_round(objects.replicated, place)
    auditor.check_health()
    auditor.check_files("replicated", {})
    auditor.check_copies("replicated")
    assert not reported(place)

    node.admin("mv", "replicated:/f", "replicated:/moved")
    auditor.check_files("replicated", {})
    assert "stale" in reported(place)

    node.stop("node1", ["chunkserver"])
    Auditor(node, place.ledger, timeout=0).check_health()
    assert "health: " in reported(place)

    disk = node.rig["node1"].disk.path
    for segment in [*disk.rglob("*.seg"), *disk.rglob("*.hint")]:
        segment.unlink()
    node.launch("node1", ["chunkserver"])
    wait_until(lambda: "serving" in node.log("node1", "chunkserver"), 60, "the chunkserver serves")
    auditor.check_copies("replicated")
    assert "replica of chunk" in reported(place)


def test_the_audit_waits_for_the_catch_up_and_reports_one_that_never_comes(place, tmp_path):
    plan = Plan(1, faults=(), clients=(), nodes=3)
    with Rig(tmp_path, []) as rig, SupervisedCluster(rig, plan) as cluster, rig[OPERATOR].entered():
        volumes.create(cluster, "replicated")
        workers = ("node", "workers", "node1")

        def write_without_node1(name):
            cluster.admin(*workers, "--pause", "catch-up")
            (place.home / name).write_bytes(place.random.randbytes(100_000))
            with cluster.network.cut([OPERATOR], ["node1"]):
                cluster.admin("put", place.home / name, f"replicated:/{name}")

        def is_ready():
            """A server that is paused before its first pass stays behind, and health says so."""
            status = cluster.node_status("node1", role=CHUNK).get("node1")
            return status and not status["catching_up"]

        wait_until(is_ready, 60)
        write_without_node1("late")
        auditor = Auditor(cluster, place.ledger, timeout=60)
        wait_until(lambda: cluster.alarms().keys() == {"WORKER_PAUSED"}, 60, cluster.alarms)
        next_pass = threading.Timer(5, cluster.admin, (*workers, "--run", "catch-up"))
        next_pass.start()
        auditor.check_copies("replicated")
        next_pass.join()
        assert not reported(place)

        write_without_node1("never")
        Auditor(cluster, place.ledger, timeout=1).check_copies("replicated")
        assert "node1 lacks" in reported(place)
        assert "2 of 3 good replicas" in reported(place)


def test_a_branch_that_cannot_be_looked_up_is_not_recorded_as_missing(tmp_path):
    """A name that is too long stands for the EIO of a mount that is cut off."""
    (tmp_path / repository.BARE / "refs/heads").mkdir(parents=True)
    with pytest.raises(OSError, match="too long"):
        repository._read_branch(Ledger(tmp_path, "c1"), tmp_path, "x" * 300)
    assert acknowledged(read_history(tmp_path), Kind.READ) == []
