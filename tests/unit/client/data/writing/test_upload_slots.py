"""More cores allow more uploads at once, except in simulations."""

from random import Random
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from dfs.base.clock import SystemClock
from dfs.client.chunks.client import ChunkClient
from dfs.client.data.writing.uploads import ChunkUploader


@pytest.mark.parametrize(
    ("cores", "offload", "uploads"),
    [(1, None, 4), (2, None, 4), (6, None, 7), (64, None, 8), (64, Mock(), 4)],
)
async def test_uploads_grow_with_the_cores(monkeypatch, cores, offload, uploads):
    monkeypatch.setattr("dfs.client.chunks.client.usable_cores", lambda: cores)
    chunks = ChunkClient(
        Mock(), Mock(), SystemClock(), salt=bytes(16), random=Random(1), offload=offload
    )
    chunks.prepare = Mock(side_effect=lambda *_, **__: trio.Event().wait())
    async with trio.open_nursery() as nursery:
        uploader = ChunkUploader(Mock(), chunks, Mock(), nursery)
        for _ in range(20):
            uploader.start(Mock(length=1))
        await trio.testing.wait_all_tasks_blocked()
        assert chunks.prepare.call_count == uploads
        nursery.cancel_scope.cancel()
