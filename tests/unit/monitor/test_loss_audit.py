"""The verdict on a volume that has lost many chunks."""

import tracemalloc
from types import SimpleNamespace

from dfs.cluster.map import CHUNK
from dfs.monitor import loss_audit
from dfs.monitor.census import VolumeCensus
from dfs.monitor.missing_objects import MissingUse
from dfs.monitor.observation import AuditResult


def test_lost_chunks_are_counted_but_not_held_in_memory(monkeypatch):
    monkeypatch.setattr(loss_audit, "MAX_LOST", 2)
    found, taker = VolumeCensus(), SimpleNamespace(silent=lambda _role: [])
    tracemalloc.start()
    try:
        found.missing.add(MissingUse(i.to_bytes(32), CHUNK, i > 0, b"") for i in range(3000))
        result = loss_audit._judge(AuditResult(), found, taker, AuditResult())
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (result.lost_chunks, result.lost) == (2999, ((1).to_bytes(32), (2).to_bytes(32)))
    assert peak < 3000 * 32
