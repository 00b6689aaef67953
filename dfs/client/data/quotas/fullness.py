"""When a limit of bytes or files counts as nearly used up, and when as reached."""

from collections.abc import Iterator

from dfs.base.formatting import human_size

NEAR, REACHED = 0.9, 0.99  # of a quota
LARGEST_WRITE = 1 << 20  # bytes; a refused write leaves up to this much of the quota unused


def fullness(
    size: int, inodes: int, quota_bytes: int, quota_inodes: int
) -> Iterator[tuple[bool, str]]:
    """For each limit that is nearly used up, yield whether it is reached, and the figures."""
    for used, quota, slack, text in (
        (size, quota_bytes, LARGEST_WRITE, f"{human_size(size)} of {human_size(quota_bytes)}"),
        (inodes, quota_inodes, 0, f"{inodes} of {quota_inodes} files"),
    ):
        if quota and used >= NEAR * quota:
            yield used >= REACHED * quota or quota - used < slack, text
