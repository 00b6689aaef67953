"""Processes that connect to every node raise their limit of open files."""

import resource
from unittest.mock import Mock

import trio

from dfs.cli.common.invocation import run_async
from dfs.system.file_limit import raise_file_limit


def test_a_command_raises_its_soft_limit(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 4096))
    monkeypatch.setattr(resource, "setrlimit", setrlimit := Mock())
    run_async(trio.sleep, 0)
    setrlimit.assert_called_once_with(resource.RLIMIT_NOFILE, (4096, 4096))


def test_a_refusal_is_only_logged(monkeypatch, caplog):
    monkeypatch.setattr(resource, "setrlimit", Mock(side_effect=ValueError("not allowed")))
    raise_file_limit()
    assert "limit of open files stays" in caplog.text
