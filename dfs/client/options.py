"""The options that the functions which open a volume pass on to its `FileSystem`."""

from collections.abc import Callable
from typing import TypedDict

import trio

from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.commit.change_recorder import ChangeRecorder


class FileSystemOptions(TypedDict, total=False):
    """The keyword arguments of `FileSystem`, which explains them."""

    cache_bytes: int
    clear_privileges: bool
    kernel_times: bool
    copy_writes: bool
    durable_close: bool
    after_conflict: AfterConflict
    hash_bits: int
    capacity: Callable[[], tuple[int, int]]
    recorder: ChangeRecorder | None
    purge_after: trio.Event | None
    coherent_writes: bool
    time_ns: Callable[[], int] | None
