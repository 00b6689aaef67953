"""The order in which the dashboard starts."""

import contextlib
from unittest.mock import AsyncMock, MagicMock

import pytest

from dfs.dashboard import server
from dfs.dashboard.settings import DashboardSettings


async def test_the_port_stays_closed_until_there_is_a_report(monkeypatch, tmp_path):
    monitor = MagicMock(poll=AsyncMock(side_effect=TimeoutError))
    monkeypatch.setattr(server, "reach", lambda *_, **__: contextlib.nullcontext(MagicMock()))
    monkeypatch.setattr(server, "granted_volumes", AsyncMock(return_value=None))
    monkeypatch.setattr(server, "python_gc", MagicMock())
    monkeypatch.setattr(server, "ClusterMonitor", lambda *_: monitor)
    monkeypatch.setattr(server, "listen", listen := AsyncMock(return_value=[MagicMock()]))
    with pytest.RaisesGroup(TimeoutError):
        await server.run(tmp_path, DashboardSettings.from_options("127.0.0.1:8480"), print)
    listen.assert_not_called()
