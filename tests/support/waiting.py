"""Polling loops for conditions that set no event."""

import time

import trio

# Seconds to wait for GC cycles. They run at a low priority, so they get little CPU under load.
GC_TIMEOUT = 300


def wait_until(condition, timeout=30, what="condition", *, interval=None):
    """Poll until `condition()` is true, and return the elapsed seconds.

    `what` describes the condition in the failure message: a text, or a function that returns one.
    The condition is always polled once more after the timeout.

    Without an `interval`, the pause grows with the duration of the poll, because a condition that
    runs a command would otherwise use most of a core.
    """
    start = time.monotonic()
    while True:
        polled = time.monotonic()
        if condition():
            return time.monotonic() - start
        if polled > start + timeout:
            raise AssertionError(f"timeout: {what() if callable(what) else what}")
        time.sleep(interval or min(max(0.1, 3 * (time.monotonic() - polled)), 2))


async def wait_until_async(condition, timeout, *, interval=0.1):
    """Poll on trio's clock, and return the elapsed seconds.  Raises `trio.TooSlowError`."""
    start = trio.current_time()
    with trio.fail_after(timeout):
        while not condition():  # noqa: ASYNC110 - the condition sets no event
            await trio.sleep(interval)
    return trio.current_time() - start
