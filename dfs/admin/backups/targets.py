"""Turns the target that a user names into an object store."""

import re
from pathlib import Path

from dfs.admin.backups.policies import check_policy_name
from dfs.client.backup.s3 import BucketStore, split_url
from dfs.client.backup.stores import DirectoryStore, ObjectStore
from dfs.errors import InvalidArgument

_URL = re.compile(r"\w+:/")


def normalize_target(text: str) -> str:
    """Return an absolute path or an s3:// URL without a final slash. Raises `InvalidArgument`."""
    if not text.strip():
        raise InvalidArgument("the target is empty: give a directory or s3://BUCKET/PREFIX")
    if not _URL.match(text):
        return str(Path(text).absolute())
    split_url(text)
    return text.rstrip("/")


def open_target(target: str) -> ObjectStore:
    """Return the store of a whole target, which has a folder for each policy."""
    return BucketStore(target) if _URL.match(target) else DirectoryStore(Path(target))


def open_store(target: str, policy: str) -> ObjectStore:
    """Return the store that holds the backups of one policy."""
    check_policy_name(policy)
    return open_target(f"{target}/{policy}")
