"""Transient databases need no `close`."""

import gc
import threading

import pytest

from dfs.system.sqlite import open_database


@pytest.mark.parametrize("path", ["", ":memory:"])
def test_any_thread_collects_a_transient_database_without_a_warning(monkeypatch, path):
    complaints = []
    monkeypatch.setattr("sys.unraisablehook", complaints.append)
    cycle = [open_database(path)]
    cycle.append(cycle)
    del cycle
    collector = threading.Thread(target=gc.collect)
    collector.start()
    collector.join()
    assert complaints == []
