"""The bound on a request's wait for the metadata nodes."""

import contextlib
from collections.abc import Iterator

import trio

from dfs.s3.errors import S3Error


@contextlib.contextmanager
def answer_within(seconds: float, what: str) -> Iterator[None]:
    """Raise ServiceUnavailable if the block, which waits for `what`, takes longer.

    A session's own deadline is not enough, because it applies to each step of the block.
    """
    with trio.move_on_after(seconds) as waiting:
        yield
    if waiting.cancelled_caught:
        raise S3Error(
            "ServiceUnavailable",
            f"The gateway could not reach {what} within {seconds:g} s. Try again;"
            " `dfs cluster status` shows whether the cluster has a quorum.",
        )
