"""Scripted KV schedules for the cases that random schedules reach too rarely.

Each schedule runs on a `KvStage`.  It raises `KvViolation` with its mutant and passes with the real
code.  Its assertions check that it has reached the intended state.
"""

from collections.abc import Callable
from math import inf

from dfs.metadata.kv import horizon, versions
from dfs.metadata.kv.replica import MERGE
from dfs.metadata.sync.rejoin import PullFirst
from dfs.testing.kv.oracle import KvViolation
from dfs.testing.kv.stage import KvStage, stage
from dfs.testing.kv.store import DictStore
from dfs.testing.simulator import unsynced_start_mutant

Schedule = Callable[[str | None], None]

SWAP = 12  # chain in which the replicas 2, 0, 1 move to 5, 3, 4, and back
ONE = 0  # chain of five nodes in which node 0 replaces node 3 among the replicas 2, 3, 4
FIVE = 5  # chain with N = 5 of seven nodes; the replicas are 2, 3, 4, 0, 1


def stale_reader(mutant: str | None) -> None:
    """Phase 2 may not be left while R members of A would still answer readers of A."""
    with stage(SWAP, mutant) as s:
        assert s.ask(2, b"first")
        s.advance()
        s.tell(s.nodes)
        s.push((2, 0, 1))
        assert s.advance()
        s.tell((5, 3, 4))
        s.push((2, 0, 1))
        if s.advance():
            s.tell((5, 3, 4))
        s.ask(5, b"second")
        s.check_quorums(s.row)


def late_writer(mutant: str | None) -> None:
    """A coordinator with an old map writes to members of A that have pushed and are fenced."""
    with stage(SWAP, mutant) as s:
        s.advance()
        s.tell((0, 1, 5, 3, 4))
        s.push((0, 1))
        assert s.advance()
        s.tell((5, 3, 4))
        s.network.cut((2, n) for n in (5, 3, 4))
        s.ask(2, b"late", b"")
        s.check_quorums(s.row)


def stale_coordinator(mutant: str | None) -> None:
    """A coordinator that is refused for its old map completes the write by the new map.

    The fences keep a write by the old map from being acknowledged.  An operation that is not
    planned again therefore loses no data, but it fails although every node is up.
    """
    with stage(SWAP, mutant) as s:
        assert s.advance()
        s.tell((0, 1, 5, 3, 4))
        if not s.ask(2, b"value", b""):
            raise KvViolation("liveness: a write fails although only the map has changed")
        s.check_quorums(s.row)


def too_few_fenced(mutant: str | None) -> None:
    """N - W + 1 members of A must have pushed, so that they overlap every write quorum."""
    with stage(SWAP, mutant) as s:
        s.away(1)
        assert s.ask(2, b"value")
        s.back()
        s.advance()
        s.tell((1, 5, 3, 4))
        s.push((1,))
        s.advance()
        s.check_quorums(s.row)


def too_few_pushed(mutant: str | None) -> None:
    """N - R + 1 members of B must have received pushes, to overlap every read quorum."""
    with stage(SWAP, mutant) as s:
        s.away(1)
        assert s.ask(2, b"value")
        s.back()
        s.advance()
        s.tell(s.nodes)
        s.away(5, 3)
        s.push((2, 0))
        s.back()
        s.advance()
        s.check_quorums(s.row)


def pushed_by_some_that_wait(mutant: str | None) -> None:
    """A replica that must still pull withholds old entries, so its push is incomplete."""
    with stage(ONE, mutant) as s:
        s.away(4)
        assert s.ask(2, b"value")
        s.back()
        s.hours(25.5)
        for number in (2, 3):  # as if each had skipped a map in which it was not a replica
            process = s.process(number)
            process.enqueue(("o", process.pull_first.begin([s.partition])), lambda _: None)
        s.advance()
        s.tell(s.nodes)
        s.push(s.nodes)
        assert not s.advance()  # a mutant has already raised here
        for number in (2, 3):
            s.pull(number)
        s.push(s.nodes)
        assert s.advance()


def lost_and_regained(mutant: str | None) -> None:
    """A node that regains a partition without its earlier writes must use a new actor ID."""
    with stage(SWAP, mutant) as s:
        assert s.ask(2, b"first", b"")
        s.move()
        s.process(2).discard()
        s.run_for()
        assert s.advance()
        s.tell(s.nodes)
        s.network.cut((n, 2) for n in (5, 3, 4))
        s.push((5, 3, 4))
        assert s.advance()
        s.tell(s.nodes)
        s.away(2)
        s.ask(2, b"second", b"")
        s.back()
        s.run_for()


def purged_while_away(mutant: str | None) -> None:
    """A tombstone must not be purged while a replica has not seen the delete."""
    with stage(ONE, mutant) as s:
        assert s.ask(2, b"value")
        s.away(4)
        assert s.ask(2, None)
        s.forget(2)
        s.back()
        s.exchange(4, 2)
        s.check_quorums(s.row)


def purged_while_moving(mutant: str | None) -> None:
    """During a transition, a member of A may still push a value that B has purged."""
    with stage(SWAP, mutant) as s:
        assert s.ask(2, b"value")
        s.advance()
        s.tell(s.nodes)
        s.away(1)
        assert s.ask(2, None)
        s.forget(5)
        s.back()
        s.push((1,))
        s.check_quorums(s.row)


def a_hint_too_late(mutant: str | None) -> None:
    """A hint that has waited for a day must not bring back a purged value."""
    with stage(ONE, mutant) as s:
        s.away(4)
        assert s.ask(2, b"value")
        s.back()
        s.exchange(4, 2)
        assert s.ask(2, None)
        s.forget(2)
        s.deliver_hints(0)
        s.deliver_hints(1)
        s.check_quorums(s.row)


def a_hint_on_its_way(mutant: str | None) -> None:
    """The receiver must reject a hint that was sent in time but arrives a day late."""
    with stage(ONE, mutant) as s:
        s.away(4)
        assert s.ask(2, b"value")
        s.back()
        with s.holding("hints.deliver"):
            for keeper in (0, 1):
                s.process(keeper).deliver_hints()
            s.run_for()
        s.exchange(4, 2)
        assert s.ask(2, None)
        s.forget(2)
        s.release()


def a_hint_at_a_new_home(mutant: str | None) -> None:
    """A node with a hint becomes its replica, so only the sender can check the hint's age."""
    with stage(ONE, mutant) as s:
        s.away(1)
        s.network.cut(((2, 3), (4, 3)))
        assert s.ask(2, b"value")
        s.back()
        s.exchange(3, 2)
        assert s.ask(2, None)
        s.forget(2)
        s.move()
        s.deliver_hints(0)
        s.check_quorums(s.row)


def a_push_on_its_way(mutant: str | None) -> None:
    """An old value is in flight to an empty replica while its tombstone is being purged."""
    with stage(FIVE, mutant) as s:
        s.away(1)
        assert s.ask(0, b"value")
        s.away(0)
        assert s.ask(2, None)
        s.hours(25.5)
        s.back()
        with s.holding("sync.push"):
            s.process(0).exchange(1)
            s.run_for()
        s.process(2).prepare(s.partition)
        s.run_for()
        s.process(2).purge()
        s.run_for()
        s.release()
        s.hours(4.5)
        s.process(2).purge()
        s.run_for()
        s.check_quorums(s.row)


def restored_young(mutant: str | None) -> None:
    """A restored node shares entries younger than a day, so these must not be purged."""
    with stage(ONE, mutant) as s:
        assert s.ask(2, b"value")
        s.back_up(4)
        assert s.ask(2, None)
        s.purge(2)
        s.restore(4)
        s.run_for()
        for _ in range(3):
            s.pull(4)
        s.exchange(4, 2)
        s.check_quorums(s.row)


def former_home(mutant: str | None) -> None:
    """A former replica must not push a value that its successors have purged."""
    with stage(SWAP, mutant) as s:
        assert s.ask(2, b"value")
        s.move()
        assert s.ask(5, None)
        s.forget(5)
        for old in (2, 0, 1):
            s.exchange(old, 5)
            s.exchange(5, old)
        s.check_quorums(s.row)


def home_again(mutant: str | None) -> None:
    """A node that becomes a replica again must drop its old entries."""
    with stage(ONE, mutant) as s:
        assert s.ask(2, b"value")
        s.move()
        assert s.ask(2, None)
        s.forget(2)
        s.move()
        s.check_quorums(s.row)


def several_homes_again(mutant: str | None) -> None:
    """All former replicas regain the partition at once, with their old entries."""
    with stage(SWAP, mutant) as s:
        assert s.ask(2, b"value")
        s.move()
        assert s.ask(5, None)
        s.forget(5)
        s.move()
        s.check_quorums(s.row)


def home_again_to_a_new_value(mutant: str | None) -> None:
    """A purged key is written again before a former replica returns with the old value."""
    with stage(ONE, mutant) as s:
        assert s.ask(4, b"value")
        s.move()
        assert s.ask(2, None)
        s.forget(2)
        assert s.advance()
        s.tell(s.nodes)
        assert s.ask(2, b"new value", b"")
        s.push((2, 4, 0))
        assert s.advance()
        s.tell(s.nodes)
        s.run_for(40.0)  # until the new value is no longer fresh
        s.exchange(3, 2)
        s.check_quorums(s.row)


def ghost_beside_a_new_value(mutant: str | None) -> None:
    """A restored replica gets a new value before it checks its old row, which then looks new."""
    with stage(ONE, mutant) as s:
        assert s.ask(2, b"value")
        s.back_up(4)
        assert s.ask(2, None)
        s.forget(2)
        s.restore(4)
        assert s.ask(3, b"new value", b"")  # another actor: it does not cover the old
        s.run_for(40.0)  # until the new value is no longer fresh
        s.exchange(3, 4)
        s.pull(4)
        s.exchange(4, 2)
        s.check_quorums(s.row)


def ghost_on_two_restored_replicas(mutant: str | None) -> None:
    """The one complete replica shows that a value is deleted, although the other two have it."""
    with stage(ONE, mutant) as s:
        assert s.ask(2, b"value")
        for number in (3, 4):
            s.back_up(number)
        assert s.ask(2, None)
        s.forget(2)
        for number in (3, 4):
            s.restore(number)
        s.run_for()
        for number in (3, 4):
            s.pull(number)
            assert not s.process(number).pull_first.waiting(s.partition)
            s.check_quorums(s.row)


def _written_while_out(s: KvStage) -> None:
    """Node 3 takes a write without hints, and loses the partition for days before it returns."""
    s.away(3)
    s.process(3).hints.target_bytes = 0
    assert s.ask_one(3, b"only here")
    s.move(without=3)
    s.hours(80)
    s.back()
    s.tell((3,))


def only_on_a_former_replica(mutant: str | None) -> None:
    """A former replica hands over a write that only it has, however old the write is."""
    with stage(ONE, mutant) as s:
        _written_while_out(s)
        s.discard(3)


def only_on_a_returning_replica(mutant: str | None) -> None:
    """The same holds if the node becomes a replica again before it has discarded anything."""
    with stage(ONE, mutant) as s:
        _written_while_out(s)
        s.move()


def _purged_while_out(s: KvStage) -> None:
    """Node 3 is cut off with a value that the others delete and purge."""
    assert s.ask(2, b"value")
    s.away(3)
    s.move(without=3)
    assert s.ask(2, None)
    s.forget(2)


def ghost_on_a_former_replica(mutant: str | None) -> None:
    """A handover must not bring back a purged value."""
    with stage(ONE, mutant) as s:
        _purged_while_out(s)
        s.back()
        s.tell((3,))
        s.discard(3)
        s.check_quorums(s.row)


def ghost_in_a_recent_hint(mutant: str | None) -> None:
    """A node that is cut off writes beside a purged value, and puts both into a new hint."""
    with stage(ONE, mutant) as s:
        _purged_while_out(s)
        assert s.ask_one(3, b"beside it")
        s.run_for(10.0)
        s.back()
        s.tell((3,))
        for _ in range(4):
            s.deliver_hints(3)
        s.check_quorums(s.row)


def ghost_in_a_write_under_way(mutant: str | None) -> None:
    """A node writes beside a purged value, and learns the new map only from the refusals."""
    with stage(ONE, mutant) as s:
        _purged_while_out(s)
        s.back()
        assert not s.ask(3, b"beside it", b"") or mutant
        s.check_quorums(s.row)


def _pull_without(s: KvStage, number: int, *absent: int) -> bool:
    """A node learns the newest map while others are cut off. Return whether it then serves."""
    s.back()
    s.away(*absent)
    s.tell((number,))
    marks = s.process(number).pull_first
    assert marks.waiting(s.partition)
    s.pull(number)
    s.run_for(61.0 * len(absent))  # Each absent node costs one timeout.
    s.check_quorums(s.row)
    return not marks.waiting(s.partition)


def missed_changes_and_a_dead_replica(mutant: str | None) -> None:
    """A replica that has missed changes of members needs only one of the other two."""
    with stage(ONE, mutant) as s:
        assert s.ask(2, b"value")
        s.hours(25.5)
        s.away(4)
        s.move(without=4)
        s.discard(3)
        s.move(without=4)
        assert s.ask(2, b"missed", b"")
        if not (_pull_without(s, 4, 2) and s.get(4) and s.ask(3, b"new value")):
            raise KvViolation("liveness: a key fails although two intact replicas are up")


def restored_and_a_dead_replica(mutant: str | None) -> None:
    """A replica that has lost a write waits for the only other one that has it."""
    with stage(ONE, mutant) as s:
        s.back_up(4)
        s.away(3)
        assert s.ask(2, b"value")
        s.restore(4)
        assert not _pull_without(s, 4, 2)


def ghost_and_dead_replicas(mutant: str | None) -> None:
    """A node that has lost and regained a partition unawares serves no old value by itself."""
    with stage(ONE, mutant) as s:
        _purged_while_out(s)
        s.move(without=3)
        assert not _pull_without(s, 3, 2, 4)
        assert not _pull_without(s, 3, 2)
        assert _pull_without(s, 3)


def ghost_and_an_empty_witness(mutant: str | None) -> None:
    """The only record of a purge within a read quorum is on the node that has the ghost."""
    with stage(SWAP, mutant) as s:
        assert s.ask(2, b"value")
        s.away(2)
        s.move(without=2)
        s.discard(1)
        assert s.ask(5, None)
        s.forget(5)
        s.back()
        s.away(1)
        s.move(without=1)
        s.tell((1,))
        assert not _pull_without(s, 2, 0)


def _miss_changes(s: KvStage, *numbers: int) -> None:
    """Let replicas wait as if they had missed maps, without a loss of data."""
    newest = s.chain.at(s.committed)
    for number in numbers:
        node = s.nodes[number]
        marks = PullFirst(DictStore())
        marks.follow(None, s.chain.at(1), number, lambda _: False)
        ops = marks.follow(None, newest, number, lambda partition: partition == s.partition)
        s.process(number).enqueue(("o", ops), lambda _: None)
        s.run_for()
        node.crash()
        node.start()


def two_waiting_replicas_and_a_dead_one(mutant: str | None) -> None:
    """Two replicas that both wait serve a value that is months old, if no purge can concern it."""
    with stage(ONE, mutant) as s:
        assert s.ask(2, b"value")
        s.move()
        s.hours(90 * 24)
        _miss_changes(s, 2, 4)
        if not (_pull_without(s, 2, 0) and _pull_without(s, 4, 0) and s.get(4)):
            raise KvViolation("liveness: a key fails although two intact replicas are up")


def ghost_and_a_waiting_peer(mutant: str | None) -> None:
    """Only the horizon of a replica that waits too shows that a value may be deleted."""
    with stage(ONE, mutant) as s:
        _purged_while_out(s)
        s.move(without=3)
        _miss_changes(s, 4)
        assert not _pull_without(s, 3, 2)


def ghost_and_only_waiting_peers(mutant: str | None) -> None:
    """All replicas have missed maps, and one of them has a purged value."""
    with stage(ONE, mutant) as s:
        _purged_while_out(s)
        s.move(without=3)
        _miss_changes(s, 2, 4)
        for number in (3, 2, 4):
            assert _pull_without(s, number)


def unfilled_witness(mutant: str | None) -> None:
    """A new replica has missed its fill, and its peers wait with a value that a purge covers."""
    with stage(ONE, mutant) as s:
        assert s.ask(2, b"value")
        vector = versions.decode(s.nodes[2].store.get(s.row) or b"")[versions.F_VECTOR]
        raised = versions.encode(horizon.dated(horizon.raised(versions.EMPTY, vector), s.committed))
        for number in (2, 3, 4):  # as after the purge of another key of the same actor
            s.process(number).enqueue((MERGE, horizon.row_for(s.partition), raised), lambda _: None)
        s.run_for()
        s.hours(30)
        s.away(0)
        s.move(without=0)
        _miss_changes(s, 2, 4)
        s.back()
        s.tell((0,))
        s.exchange(0, 2)
        assert _pull_without(s, 2)
        assert _pull_without(s, 4)


def guest_twice(mutant: str | None) -> None:
    """A node without a replica in reach takes a write, hands it over, and takes another."""
    with stage(ONE, mutant) as s:
        for value in (b"first", b"second"):
            s.process(0).suspects = dict.fromkeys((2, 3, 4), inf)
            assert s.ask_one(0, value)
            s.back()
            s.discard(0)


def early_reader(mutant: str | None) -> None:
    """In phase 1, members of B may still be empty, so they must not serve or coordinate reads."""
    with stage(SWAP, mutant) as s:
        assert s.ask(2, b"value")
        s.advance()
        s.tell(s.nodes)
        s.get(5)
        s.get(2)


def clock_set_back(mutant: str | None) -> None:
    """A node restarts with its clock an hour behind; its new writes must still be newer."""
    with stage(ONE, mutant) as s:
        s.nodes[2].skew = 1800.0
        assert s.ask(2, b"first", b"")
        s.nodes[2].crash()
        s.nodes[2].skew = -1800.0
        s.nodes[2].start()
        s.ask(2, b"second", b"")
        s.check_quorums(s.row)


def seen_in_the_cache(mutant: str | None) -> None:
    """A value whose sync failed on two replicas must stay readable once it has been read."""
    with stage(ONE, mutant) as s:
        with s.holding("reg.batch"):
            assert not s.ask(2, b"value", b"")
        s.sync_time = 1e6
        s.release()
        s.sync_time = 0.001
        for number in (3, 4):
            s.nodes[number].fail()
            s.nodes[number].start()
        assert s.get(2)
        for number in (3, 4, 0, 1):  # The fallbacks are still syncing their hints.
            s.nodes[number].crash()
            s.nodes[number].start()
        s.check_quorums(s.row)


SCHEDULES: dict[str, Schedule] = {
    "readfence-1": stale_reader, "anyreport": stale_reader,
    "nofence": late_writer, "nowritefence": late_writer, "m3": late_writer,
    "nomap": stale_coordinator,
    "pushwaiting": pushed_by_some_that_wait,
    "push-1": too_few_pushed, "fence-1": too_few_fenced,
    "readb": early_reader,
    "oldclock": clock_set_back,
    "sameactor": lost_and_regained,
    "purgeearly": purged_while_away, "notall": purged_while_away,
    "purgemoving": purged_while_moving,
    "oldhints": a_hint_too_late, "hintreceiver": a_hint_on_its_way,
    "hintsender": a_hint_at_a_new_home,
    "settle0": a_push_on_its_way, "nograce": a_push_on_its_way,
    "grace0": restored_young, "mixesold": ghost_beside_a_new_value, "expush": former_home,
    "nowitness": ghost_on_two_restored_replicas,
    "neverintact": missed_changes_and_a_dead_replica, "alwaysintact": restored_and_a_dead_replica,
    "anyage": ghost_and_dead_replicas, "peerhorizon": ghost_and_an_empty_witness,
    "needswitness": two_waiting_replicas_and_a_dead_one, "unpurged": ghost_and_a_waiting_peer,
    "missedall": unfilled_witness, "missednone": ghost_and_an_empty_witness,
    "mergesall": ghost_and_only_waiting_peers,
    "keepsold": several_homes_again,
    "discards": only_on_a_former_replica, "allghosts": only_on_a_former_replica,
    "clears": only_on_a_returning_replica,
    "nohorizon": ghost_on_a_former_replica, "newestwrite": ghost_in_a_recent_hint,
    "outdated": ghost_in_a_write_under_way, "lastingguest": guest_twice,
    unsynced_start_mutant.NAME: seen_in_the_cache,
}  # fmt: skip
