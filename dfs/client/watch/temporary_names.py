"""The names under which programs write a file before they rename it to its final name."""

import re

from dfs.base.ids import ROOT_INO

_OF_DFS = re.compile(rb"\.dfs-[a-z]+-[0-9a-f]{16}|\.dfs-probe-\w+")
_S3_PARTS = ROOT_INO, b".dfs-s3"
_OF_OTHERS = re.compile(
    r"\..+\.[A-Za-z0-9]{6}"  # rsync, and Chrome's first name
    r"|\.goutputstream-[A-Z0-9]{6}"  # GNOME
    r"|.+\.(?:crdownload|download|filepart|opdownload|part|partial|tmp)",
    re.DOTALL,
)


def is_internal(parent: int, name: bytes) -> bool:
    """Whether dfs itself uses this directory entry for incomplete files."""
    return (parent, name) == _S3_PARTS or _OF_DFS.fullmatch(name) is not None


def looks_temporary(path: str) -> bool:
    """Whether a file has a name that well-known programs use for incomplete files.

    This is a guess: `.env.sample` looks like a file of rsync. Such a file must not be hidden.
    """
    return _OF_OTHERS.fullmatch(path.rpartition("/")[2]) is not None
