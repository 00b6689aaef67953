"""A request is repeated only while starved daemons explain its failure."""

import contextlib
from types import SimpleNamespace

import pytest

from dfs.errors import Unreachable
from dfs.mounts import local_waits


@pytest.mark.parametrize(("starved_attempts", "attempts"), [(0, 1), (2, 4)])
async def test_one_more_attempt_follows_the_end_of_a_starvation(
    monkeypatch, tmp_path, starved_attempts, attempts
):
    deadline = SimpleNamespace(elapsed=0, starved=0, expired=lambda: False)
    monkeypatch.setattr(local_waits, "LocalDaemons", lambda _: lambda: [1])
    monkeypatch.setattr(
        local_waits, "sampled_deadline", lambda *_: contextlib.nullcontext(deadline)
    )

    async def request():
        deadline.elapsed += 1
        deadline.starved = min(deadline.elapsed, starved_attempts)
        raise Unreachable("no answer")

    with pytest.raises(Unreachable):
        await local_waits.repeat_if_starved(tmp_path, request)
    assert deadline.elapsed == attempts
