"""Each check of the nemesis test accepts a correct history, and reports a wrong one."""

import itertools
import sqlite3
from contextlib import closing
from math import inf
from types import SimpleNamespace

import pytest

from tests.nemesis.checks import recovery, safety
from tests.nemesis.faults import changes
from tests.nemesis.faults.of_nodes import NodeFaults
from tests.nemesis.history import Kind, Ledger, Operation, Period, read_history
from tests.nemesis.nodes import CommandFailed
from tests.nemesis.outcome import Outcome
from tests.nemesis.plan import Plan, Timeline
from tests.nemesis.programs import bank, pages, spool
from tests.nemesis.programs.workplace import Workplace

RECOVERY = Period(100, 220)


def op(kind, value, start, end=None, *, on="c1", workload="bank", key="k", **fields):
    """An operation that takes one second by default. With `end=inf` its outcome is unknown."""
    return Operation("op", on, workload, Kind(kind), key, value, start, end or start + 1, **fields)


def reported(directory):
    return "\n".join(safety.violations(read_history(directory)))


@pytest.mark.parametrize(
    ("earlier", "kind", "right", "wrong", "violation"),
    [
        ([], "read", None, "a", "unwritten"),
        ([op("write", "a", 0)], "read", "a", None, "stale"),
        ([op("write", "a", 0), op("write", "b", 2)], "read", "b", "a", "stale"),
        ([op("write", "a", 0), op("write", None, 2)], "read", None, "a", "stale"),
        ([op("write", "a", 0, inf), op("write", "b", 2)], "read", "a", None, "stale"),
        ([op("write", "a", 0, inf), op("read", "a", 2)], "read", "a", None, "stale"),
        ([op("write", "a", 20)], "read", None, "a", "unwritten"),
        ([op("add", "a", 0), op("add", "b", 0, inf)], "list", ["a"], ["b"], "misses"),
        ([op("add", "a", 0, inf), op("add", "b", 20)], "list", ["a"], ["b"], "invents"),
        ([op("add", "a", 0)], "list", ["a"], ["a", "a"], "repeats"),
        ([op("add", "a", 0), op("add", "b", 0, inf)], "count", 1, 0, "not 1 to 2"),
        ([op("add", "a", 0), op("add", "b", 0, inf)], "count", 2, 3, "not 1 to 2"),
        ([op("add", "a", 0, inf), op("count", 1, 2)], "count", 1, 0, "not 1 to 1"),
        ([op("win", 1, 0), op("lose", 1, 0)], "count", 1, 2, "not 1 to 1"),
        ([op("win", 1, 0), op("win", 2, 0, inf)], "win", 2, 1, "won 2 times"),
    ],
)
def test_only_a_wrong_result_violates_safety(earlier, kind, right, wrong, violation):
    assert list(safety.violations([*earlier, op(kind, right, 10)])) == []
    (found,) = safety.violations([*earlier, op(kind, wrong, 10)])
    assert violation in found


def test_a_limited_listing_may_omit_only_smaller_members():
    adds = [op("add", member, 0) for member in "abc"]
    (found,) = safety.violations([*adds, op("list", ["b"], 2, least="b")])
    assert "misses 1, such as ['c']" in found


def test_a_ledger_acknowledges_neither_a_running_nor_a_failed_call(tmp_path):
    ledger = Ledger(tmp_path, "c1")
    with pytest.raises(TimeoutError), ledger.record("log", Kind.ADD):
        raise TimeoutError
    with ledger.record("log", Kind.ADD):
        assert [each.acknowledged for each in read_history(tmp_path)] == [False, False]
    assert [each.acknowledged for each in read_history(tmp_path)] == [False, True]


def test_a_snapshot_must_not_show_a_later_update(tmp_path):
    with Ledger(tmp_path, "c1").record("log", Kind.ADD, value="a"):
        snapshot = Ledger(tmp_path, "operator", as_of=Period(-2, -1))
    with snapshot.record("log", Kind.LIST) as read:
        read.value = ["a"]
    assert "invents" in reported(tmp_path)


def test_the_audit_finds_half_of_a_transfer(tmp_path):
    bank.prepare(tmp_path)
    bank.audit(Ledger(tmp_path, "operator"), tmp_path)
    assert not reported(tmp_path)
    with closing(sqlite3.connect(tmp_path / "bank/db")) as db, db:
        db.execute("update accounts set balance = 5 where id = 3")
    bank.audit(Ledger(tmp_path, "operator"), tmp_path)
    assert "wrong balances" in reported(tmp_path)


@pytest.mark.parametrize("read_fails", [False, True])
def test_only_a_failed_read_excuses_a_report_of_damage(tmp_path, read_fails):
    def choose_accounts(*_):  # The transfer has begun.
        place.mount_log.write_text(warning * (1 + read_fails))
        return 0, 1

    warning = "WARNING dfs.fuse.handlers.wrapper: read: no quorum\n"
    random = SimpleNamespace(sample=choose_accounts, randint=max)
    place = Workplace(Ledger(tmp_path, "c1"), random, tmp_path)
    place.mount_log.write_text(warning)
    place.mount.mkdir()
    bank.prepare(place.mount)
    with open(place.mount / "bank/db", "r+b") as file:
        file.seek(4096)
        file.write(bytes(4096))
    with pytest.raises(sqlite3.DatabaseError):
        next(bank.shared(place))
    assert ("malformed" in reported(tmp_path)) != read_fails


def test_the_audit_finds_a_job_that_is_damaged_or_back(tmp_path):
    ledger = Ledger(tmp_path, "c1")
    job = tmp_path / "queue/new/job"
    spool.prepare(tmp_path)
    with ledger.record("queue", Kind.ADD, "jobs", job.name):
        job.write_bytes(spool.content(job.name))
    spool.audit(ledger, tmp_path)
    assert not reported(tmp_path)
    with ledger.record("queue", Kind.WIN, "jobs", job.name):
        job.write_bytes(b"")
    spool.audit(ledger, tmp_path)
    assert "is back" in reported(tmp_path)
    assert "wrong contents" in reported(tmp_path)


@pytest.mark.parametrize(
    ("start", "end", "recovered"),
    [(100, 220, True), (99, 101, False), (219, 221, False), (110, inf, False)],
)
def test_programs_and_keys_must_work_within_the_period(start, end, recovered):
    history = [
        op("round", None, start, end),
        op("round", None, 110, on="c2"),
        op("read", None, start, end),
        op("write", None, 110),
    ]
    assert any(recovery.stuck_programs(history, [("c1", "bank")], RECOVERY)) != recovered
    assert any(recovery.unreadable_keys(history, {("bank", "k")}, RECOVERY)) != recovered


def test_a_program_that_never_started_is_stuck():
    assert any(recovery.stuck_programs([], [("c1", "bank")], RECOVERY))


@pytest.mark.parametrize(
    ("other", "is_rival"),
    [
        pytest.param(op("add", "b", 20, on="c2"), True, id="writer"),
        pytest.param(op("count", 1, 20, on="c2"), True, id="shared lock"),
        pytest.param(op("exclusive", "", 20, on="c2", workload="db"), True, id="successor"),
        pytest.param(op("exclusive", "", 0, on="c2", workload="db"), False, id="predecessor"),
        pytest.param(op("list", [], 20, on="c2"), False, id="reader"),
        pytest.param(op("add", "b", 20, on="c2", key="other"), False, id="other file"),
        pytest.param(op("add", "b", 20, on="c2", workload="counter"), False, id="no file"),
        pytest.param(op("add", "b", 6, inf, on="c2"), False, id="too early"),
        pytest.param(op("add", "b", 50, on="c2"), False, id="too late"),
        pytest.param(op("add", "b", 20), False, id="itself"),
    ],
)
def test_only_a_rival_justifies_a_fence(other, is_rival):
    own = [
        op("exclusive", "", 2, workload="db"),
        op("add", "", 4, workload="counter"),
        op("add", "first", 4),
        op("add", "last", 10),
    ]
    assert any(recovery.needless_fences([*own, other, op("fence", "", 40)])) != is_rival


def test_an_outcome_needs_deletions_during_the_faults():
    def violations(*history):
        return Outcome(list(history), faults=Period(10, 20), exits=[]).violations()

    assert violations(op("collect", 5, 12)) == []
    (found,) = violations(op("collect", 5, 2), op("collect", 0, 12), op("collect", 5, 22))
    assert "garbage collection deleted no file data" in found


@pytest.mark.parametrize(
    ("reads", "start", "end", "is_proof"),
    [(1, 13, 14, True), (0, 13, 14, False), (1, 11, 14, False), (1, 13, 17, False)],
)
def test_an_outcome_needs_each_short_path_within_a_fault(reads, start, end, is_proof):
    history = [
        op("collect", 5, 12),
        op("fault", None, 12, 16),
        op("measure", {"short_writes": 3}, 12),
        op("measure", {"lane_reads": reads}, start, end),
        op("measure", None, 14, inf),
    ]
    outcome = Outcome(history, Period(10, 20), [], Plan(1, (), ("d1",)).counters)
    missing = "the database's mount counted no lane_reads during a fault"
    assert outcome.violations() == ([] if is_proof else [missing])


def test_a_misplaced_or_missing_page_is_reported(tmp_path):
    place = Workplace(Ledger(tmp_path, "d1"), None, tmp_path)
    (tmp_path / "pages").write_bytes(2 * pages.content(0))
    with open(tmp_path / "pages", "rb") as file:
        for number in range(3):
            pages.check(place, file.fileno(), number)
    assert reported(tmp_path) == "pages: page 1 is wrong\npages: page 2 is wrong"


class SlowCluster:
    """Each `cluster wait` takes a minute of its own clock, and the first nine fail."""

    nodes = ("node1",)

    def __init__(self, epochs):
        self.now = 0
        self._epochs = epochs

    def report(self, *_words):
        return {"epoch": next(self._epochs)}

    def admin(self, *words):
        if "wait" in words:
            self.now += 60
            if self.now < 600:
                raise CommandFailed("the change is still under way")


@pytest.mark.parametrize(
    ("epoch_step", "last_fault", "stalled"), [(0, 0, True), (1, 0, False), (0, 500, False)]
)
def test_a_change_must_advance_after_the_last_fault(
    tmp_path, monkeypatch, epoch_step, last_fault, stalled
):
    cluster = SlowCluster(itertools.count(1, epoch_step))
    clock = SimpleNamespace(monotonic=lambda: cluster.now)
    monkeypatch.setattr("tests.nemesis.plan.time", clock)
    monkeypatch.setattr(changes, "time", clock)
    monkeypatch.setattr(changes, "RETRY", 0)
    timeline = Timeline(Plan(1, faults=(), clients=()))
    timeline.last_fault = last_fault
    lane = changes.MemberChanges(cluster, [], timeline, Ledger(tmp_path, "operator"))
    lane.schedule = lambda _plan: [(0, "drain_and_undrain", 1)]
    lane.run()
    assert ("a change makes no progress" in reported(tmp_path)) == stalled


def test_a_seed_fixes_a_schedule_with_every_fault():
    def schedule(seed):
        plan = Plan(seed, NodeFaults.FAULTS, clients=(), minutes=20)
        return list(itertools.islice(NodeFaults.schedule(plan), len(plan.faults)))

    assert schedule(1) == schedule(1) != schedule(2)
    assert sorted(name for _, name, _ in schedule(1)) == sorted(NodeFaults.FAULTS)
