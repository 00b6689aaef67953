"""A hung node only briefly delays a request that several nodes can answer."""

import pytest
import trio

from dfs.errors import DeadlineExceeded, NotFound, Unreachable
from dfs.rpc.hedging import HEAD_START, STRAGGLER_TIMEOUT, all_answers, first_answer

HANGS = 30.0  # seconds


class Nodes:
    """Seconds until each answers, and with what."""

    def __init__(self, **answers):
        self.answers = answers
        self.asked = []

    async def ask(self, name):
        self.asked.append(name)
        seconds, answer = self.answers[name]
        await trio.sleep(seconds)
        if isinstance(answer, Exception):
            raise answer
        return answer


async def test_the_next_one_is_asked_when_one_hangs_or_fails():
    nodes = Nodes(a=(HANGS, 1), b=(0, Unreachable("down")), c=(0.1, 3), d=(0, 4))
    failures = {}
    assert await first_answer("abcd", nodes.ask, failures) == ("c", 3)
    assert trio.current_time() == pytest.approx(HEAD_START + 0.1)
    assert nodes.asked == ["a", "b", "c"]
    assert {name: type(e) for name, e in failures.items()} == {
        "a": DeadlineExceeded,
        "b": Unreachable,
    }


async def test_the_reply_of_a_slow_node_is_still_accepted():
    nodes = Nodes(a=(3, 1), b=(HANGS, 2))
    assert await first_answer("ab", nodes.ask, {}) == ("a", 1)
    assert trio.current_time() == pytest.approx(3)


async def test_when_all_nodes_fail_the_reasons_are_reported():
    nodes = Nodes(a=(2, Unreachable("down")), b=(0, NotFound("gone")))
    failures = {}
    assert await first_answer("ab", nodes.ask, failures) is None
    assert set(failures) == {"a", "b"}
    assert await first_answer("", nodes.ask, failures) is None


async def test_collecting_answers_ends_soon_after_enough_have_arrived():
    nodes = Nodes(a=(HANGS, 1), b=(1, 2), c=(2, 3), d=(0, Unreachable("down")))
    found = await all_answers("abcd", nodes.ask, enough=2)
    assert trio.current_time() == pytest.approx(2 + STRAGGLER_TIMEOUT)
    assert (found["b"], found["c"]) == (2, 3)
    assert isinstance(found["a"], DeadlineExceeded)
    assert isinstance(found["d"], Unreachable)
    assert list(found) == ["a", "b", "c", "d"]


async def test_the_only_reachable_node_is_waited_for():
    nodes = Nodes(a=(HANGS, 1), b=(0, Unreachable("down")))
    assert (await all_answers("ab", nodes.ask))["a"] == 1
