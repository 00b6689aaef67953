"""An unreadable path does not count as missing."""

import errno
import os
from functools import partial

import pytest

from dfs.system.vfs import pathcheck

CHECKS = [
    pathcheck.exists,
    pathcheck.is_dir,
    pathcheck.is_file,
    pathcheck.is_symlink,
    partial(pathcheck.matching, pattern="*"),
]


def test_each_type_of_file_is_recognized(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "loop").symlink_to("loop")

    def answers(name):
        return [bool(check(tmp_path / name)) for check in CHECKS]

    assert answers(".") == [True, True, False, False, True]
    assert answers("file") == [True, False, True, False, False]
    assert answers("link") == [True, False, True, True, False]
    assert answers("loop") == [False, False, False, True, False]
    assert answers("absent") == answers("file/below") == [False] * 5
    assert pathcheck.matching(tmp_path, "f*") == [tmp_path / "file"]


@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES, errno.ENOTCONN])
def test_other_errors_are_raised(tmp_path, monkeypatch, check, number):
    def fail(*_arguments, **_options):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        patch.setattr(os, "scandir", fail)
        with pytest.raises(OSError, match=os.strerror(number)):
            check(tmp_path)
