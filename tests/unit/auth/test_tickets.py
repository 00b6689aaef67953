"""One-time login tickets."""

from types import SimpleNamespace

import pytest

from dfs.auth.tickets import LIFETIME, PER_IDENTITY, LoginTickets
from dfs.errors import NotFound


def test_a_ticket_works_once_and_expires():
    clock = SimpleNamespace(monotonic=lambda: 0)
    tickets = LoginTickets(clock)
    used, late = tickets.issue("alice"), tickets.issue("alice")
    assert tickets.redeem(used) == "alice"
    with pytest.raises(NotFound):
        tickets.redeem(used)
    clock.monotonic = lambda: LIFETIME
    with pytest.raises(NotFound):
        tickets.redeem(late)


def test_many_tickets_displace_only_those_of_their_holder():
    tickets = LoginTickets(SimpleNamespace(monotonic=lambda: 0))
    other = tickets.issue("bob")
    first, second, *_ = [tickets.issue("alice") for _ in range(PER_IDENTITY + 1)]
    assert (tickets.redeem(other), tickets.redeem(second)) == ("bob", "alice")
    with pytest.raises(NotFound):
        tickets.redeem(first)
