"""The error that a crashing mount process logs."""

import pytest
import trio

from dfs.fuse.survive.recovery import root_cause


async def test_the_error_of_a_child_task_is_found_before_its_nursery_exits():
    """This fails if a release of trio keeps such errors elsewhere."""
    bug, found = RuntimeError("a bug"), []

    async def child():
        raise bug

    async def parent():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(child)
            try:
                await trio.sleep_forever()
            finally:
                found.append(root_cause())

    with pytest.raises(ExceptionGroup):
        await parent()
    assert found == [bug]


async def test_without_a_failed_child_it_is_the_exception_being_handled():
    try:
        int("x")
    except ValueError as e:
        handled, found = e, root_cause()
    assert found is handled
