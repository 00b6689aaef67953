"""Which of two results a receiver gets."""

import weakref

from dfs.errors import Busy
from dfs.system.scheduling.future import ResultCallback, ResultWaiter


async def test_set_keeps_the_first_result_and_resolve_replaces_it():
    waiter, calls = ResultWaiter(), []
    for receiver in (waiter, ResultCallback(calls.append)):
        receiver.set(False)
        receiver.set(Busy("too late"))
    assert (await waiter.wait(), calls) == (False, [False])
    waiter.resolve(True)
    assert await waiter.wait()


def test_callback_releases_its_function_after_the_result():
    callback = ResultCallback(lambda _: None)
    function = weakref.ref(callback.resolve)
    callback.set(1)
    assert function() is None
