"""Turns the target that a user names into an object store."""

import os
import re
from pathlib import Path

from dfs.admin.backups.policies import check_policy_name
from dfs.client.backup.s3 import BucketStore, has_credentials, split_url
from dfs.client.backup.stores import DirectoryStore, ObjectStore, run_blocking
from dfs.errors import DeadlineExceeded, InvalidArgument

_URL = re.compile(r"\w+:/")


def normalize_target(text: str) -> str:
    """Return an absolute path or an s3:// URL without a final slash. Raises `InvalidArgument`."""
    if not text.strip():
        raise InvalidArgument("the target is empty: give a directory or s3://BUCKET/PREFIX")
    if not is_bucket(text):
        return str(Path(text).absolute())
    split_url(text)
    return text.rstrip("/")


def open_target(target: str) -> ObjectStore:
    """Return the store of a whole target, which has a folder for each policy."""
    return BucketStore(target) if is_bucket(target) else DirectoryStore(Path(target))


def open_store(target: str, policy: str) -> ObjectStore:
    """Return the store that holds the backups of one policy."""
    check_policy_name(policy)
    return open_target(f"{target}/{policy}")


def is_bucket(target: str) -> bool:
    """Whether a target is an s3:// URL."""
    return bool(_URL.match(target))


async def is_available(target: str, policy: str) -> bool:
    """Whether this process has the folder of a policy, or credentials for a bucket."""
    if is_bucket(target):
        return has_credentials()
    try:
        return await run_blocking(target, os.access, f"{target}/{policy}", os.W_OK)
    except DeadlineExceeded:
        return False
