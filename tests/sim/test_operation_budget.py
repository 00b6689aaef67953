"""The common operations do not get more expensive unnoticed. The test counts, and times nothing."""

from typing import NamedTuple

import pytest

from dfs.client.session.commit.intents import IntentSender
from tests.support.costs.operations import COUNT, OPERATIONS, measure


class Budget(NamedTuple):
    """The counts for one operation, in the clients and the nodes together."""

    calls: float
    switches: float
    messages: float


# These are measured counts, which `tests/bench/operation_counts.py` prints. The test allows a tenth
# more. Store the new counts after an improvement, or after a change whose cost is intended.
BUDGETS = {
    "append": Budget(calls=306, switches=6.76, messages=4.25),
    "log_line": Budget(calls=69, switches=0.45, messages=0.29),
    "overwrite": Budget(calls=454, switches=7.82, messages=4.36),
    "journal_commit": Budget(calls=1008, switches=14.88, messages=8.72),
    "random_read": Budget(calls=121, switches=0.15, messages=1.97),
    "page_read": Budget(calls=109, switches=0.14, messages=1.98),
    "create": Budget(calls=532, switches=0.54, messages=0.2),
    "shared_create": Budget(calls=1037, switches=3.25, messages=2.69),
    "maildir": Budget(calls=2104, switches=17.77, messages=10.52),
    "first_read": Budget(calls=398, switches=1.08, messages=1.11),
    "kv_put": Budget(calls=804, switches=11.13, messages=10.06),
    "rpc": Budget(calls=52, switches=3.0, messages=2.0),
}
GROWTH = 1.1
BACKGROUND = 0.1  # for each operation, since a periodic job may or may not fall into the sample


def overruns(name):
    """Describe each kind of count that exceeds its budget."""
    costs = measure(name)
    found = {}
    for kind, budget in BUDGETS[name]._asdict().items():
        count = getattr(costs, kind).total() / COUNT
        assert count > 0, f"no {kind} were counted"
        if count > max(budget * GROWTH, budget + BACKGROUND):
            found[kind] = f"{count:.2f} instead of {budget}"
    return found


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_stays_within_its_budget(name):
    advice = f"compare `tests/bench/operation_counts.py {name} --top 40` with the last commit"
    assert overruns(name) == {}, advice


@pytest.mark.mutant
def test_a_sync_that_asks_a_third_witness_exceeds_every_budget(monkeypatch):
    send = IntentSender.send

    def send_to_all(sender, now):
        sender._group.probes = 1
        return send(sender, now)

    monkeypatch.setattr(IntentSender, "send", send_to_all)
    assert overruns("append").keys() == set(Budget._fields)
