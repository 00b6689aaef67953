"""Block volumes that wait for space or for a long check hold up no other mount."""

import threading
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dfs.mountservice import machine
from dfs.mountservice.mount import MountRequest
from dfs.mountservice.targets.files import STACKS, TargetFiles
from dfs.mountservice.targets.stacks import BlockTarget


@pytest.mark.realtime
@pytest.mark.parametrize("action", ["start", "end"])
async def test_an_ordinary_volume_is_mounted_meanwhile(tmp_path, monkeypatch, action):
    waiting = trio.Event()
    has_space = threading.Event()

    def wait_for_space(*_, **__):
        trio.from_thread.run_sync(waiting.set)
        has_space.wait()

    monkeypatch.setattr(machine, "THREADS", 1)
    monkeypatch.setattr(machine, "MAX_ENCRYPTED_STARTS", 1)
    monkeypatch.setattr(machine, "look_up", AsyncMock())
    for name in ("start_mount", "try_to_protect", "MountProcess"):
        monkeypatch.setattr(machine, name, Mock())
    machine.start_mount.side_effect = NotImplementedError
    monkeypatch.setattr(BlockTarget, action, wait_for_space)
    backend = machine.LocalMountBackend(tmp_path, tmp_path, tmp_path / "cluster.json")
    block = MountRequest("a", str(tmp_path / "a"), read_only=True, key=b"k", block="xfs")
    ordinary = MountRequest("b", str(tmp_path / "b"), key=b"k")
    for mount in (block, ordinary):
        backend.keep_secret(mount.target, mount)
    TargetFiles(tmp_path).path(block.target, STACKS).mkdir()
    arguments = (block, 30) if action == "start" else ()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(getattr(backend, action), block.target, *arguments)
        await waiting.wait()
        try:
            with trio.fail_after(10), pytest.raises(NotImplementedError):
                await backend.start(ordinary.target, ordinary, 30)
        finally:
            has_space.set()
