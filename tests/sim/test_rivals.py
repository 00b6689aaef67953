"""A client that has lost its session is fenced if it has had a rival, and only then."""

import pytest

from dfs.errors import UnknownMethod
from dfs.metadata.leader.dispatch.session_handlers import SessionHandlers
from dfs.testing.client import scenario_rivals


@pytest.mark.full
@pytest.mark.parametrize("case", range(len(scenario_rivals.CASES)))
def test_only_a_rival_ends_a_client(case):
    assert scenario_rivals.run(case) == []


@pytest.mark.full
def test_an_exclusive_client_ends_if_the_leader_cannot_rule_out_a_writer(monkeypatch):
    async def unknown(*_):
        raise UnknownMethod("vol.resume")

    monkeypatch.setattr(SessionHandlers, "_resume", unknown)
    (violation,) = scenario_rivals.run(1)
    assert "too old to rule out another writer" in violation
