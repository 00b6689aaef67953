"""A request is repeated only while starved daemons explain its failure."""

import contextlib
from types import SimpleNamespace

import pytest

from dfs.errors import Unreachable
from dfs.mounts import local_waits


@pytest.mark.parametrize(
    ("starved_seconds", "later_attempt", "gives_up_at"), [(0, 1, 1), (2, 0.25, 4.25), (2, 5, 12)]
)
async def test_the_attempts_go_on_until_the_daemons_have_recovered(
    monkeypatch, tmp_path, starved_seconds, later_attempt, gives_up_at
):
    deadline = SimpleNamespace(elapsed=0, starved=0, expired=lambda: False)
    monkeypatch.setattr(local_waits, "LocalDaemons", lambda _: lambda: [1])
    monkeypatch.setattr(
        local_waits, "sampled_deadline", lambda *_: contextlib.nullcontext(deadline)
    )

    async def request():
        deadline.elapsed += 1 if deadline.elapsed < starved_seconds else later_attempt
        deadline.starved = min(deadline.elapsed, starved_seconds)
        raise Unreachable("no answer")

    with pytest.raises(Unreachable):
        await local_waits.repeat_if_starved(tmp_path, request)
    assert deadline.elapsed == gives_up_at
