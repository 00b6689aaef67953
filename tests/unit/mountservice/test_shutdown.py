"""`dfs mount-service --unmount-all` waits for every mount."""

from types import SimpleNamespace

import pytest
import trio

from dfs.errors import DfsError, InUse
from dfs.mountservice import machine
from dfs.mountservice.service import _end_all
from dfs.system.vfs.mountinfo import KIND


async def test_a_failing_mount_does_not_cut_short_the_wait_for_another():
    async def end(target, *, lazy):
        if target == "/failing":
            raise DfsError("/failing has lost writes")
        await trio.sleep(20)

    ended = []
    backend = SimpleNamespace(end=end, release_target=lambda _: None, forget_secret=lambda _: None)
    mount_list = SimpleNamespace(entries=["/failing", "/slow"], remove=ended.append)
    with pytest.raises(DfsError, match="/failing has lost writes"):
        await _end_all(backend, mount_list)
    assert ended == ["/slow"]


@pytest.mark.realtime
@pytest.mark.parametrize("busy", [False, True])
async def test_only_a_busy_mount_is_detached_without_waiting(monkeypatch, tmp_path, busy):
    detached = []

    def unmount(_path, *, lazy, force=False):
        assert not force
        if busy and not lazy:
            raise InUse("busy")
        detached.append(lazy)

    monkeypatch.setattr(machine, "unmount", unmount)
    monkeypatch.setattr(machine, "mounts_at", lambda _: [SimpleNamespace(kind=KIND, device="0:1")])
    await machine.LocalMountBackend(tmp_path, tmp_path, None).end(str(tmp_path), lazy=True)
    assert detached == [busy]
