"""Copies of unanswered requests are limited for all journals together; first messages are not."""

from dfs.metadata.journal.retries import BURST, RATE, RESEND, SHARE, RetryBudget, RoundTime
from tests.support.protocol import paxos

BALLOT = (1, 1)
VOLUMES = [bytes([n]) * 16 for n in range(100)]


def admitted(budget, to, message, now):
    return sum(budget.admits(volume, to, message, now) for volume in VOLUMES)


def test_retransmissions_to_one_node_share_a_budget():
    budget = RetryBudget()
    confirm = paxos.confirm(ballot=BALLOT, number=1, seq=5, head=b"head")
    assert admitted(budget, 2, confirm, 0.0) == len(VOLUMES)
    assert admitted(budget, 2, confirm, 0.0) == BURST
    assert admitted(budget, 2, confirm, 2.0) == 2 * RATE
    assert admitted(budget, 3, confirm, 2.0) == len(VOLUMES)
    assert admitted(budget, 2, paxos.ack(ballot=BALLOT, seq=5), 2.0) == len(VOLUMES)
    for _ in range(round(3.5 / SHARE)):
        budget.received(b"other", 2, paxos.confirmed(ballot=BALLOT, number=9))
    assert admitted(budget, 2, confirm, 2.0) == 3
    assert admitted(
        budget, 2, paxos.confirm(ballot=BALLOT, number=2, seq=5, head=b"head"), 2.0
    ) == len(VOLUMES)


def test_a_member_that_has_caught_up_gets_the_entry_again():
    budget = RetryBudget()
    accept = paxos.accept(ballot=BALLOT, seq=6, prev=b"head", payload=b"entry")
    admitted(budget, 2, accept, 0.0)
    admitted(budget, 2, accept, 0.0)
    assert not budget.admits(VOLUMES[-1], 2, accept, 0.0)
    budget.received(VOLUMES[-1], 2, paxos.need(have=3))
    assert budget.admits(VOLUMES[-1], 2, accept, 0.0)


def test_a_retransmission_is_delayed_only_after_two_slow_rounds():
    rounds = RoundTime()
    for now in (0.0, 1.0):
        assert rounds.begin(now, RESEND) == RESEND
        rounds.end(now + 1.0)
    assert rounds.begin(2.0, RESEND) > 1.0
    rounds.end(2.001)
    assert rounds.begin(3.0, RESEND) == RESEND
