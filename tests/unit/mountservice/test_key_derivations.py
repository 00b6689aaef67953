"""Many encrypted volumes at once derive only a few keys at a time, as each takes 32 MiB."""

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor

import trio

from dfs.client import encryption
from dfs.mountservice.machine import MAX_ENCRYPTED_STARTS, LocalMountBackend
from dfs.mountservice.mount import MountRequest


def test_a_process_limits_its_derivations(monkeypatch):
    running, counts = [], []

    def scrypt(*_, dklen, **__):
        running.append(None)
        counts.append(len(running))
        time.sleep(0.02)
        running.pop()
        return bytes(dklen)

    monkeypatch.setattr(hashlib, "scrypt", scrypt)
    with ThreadPoolExecutor(10) as pool:
        list(pool.map(lambda _: encryption.unwrap(encryption.new_key(b"k"), b"k"), range(10)))
    assert len(counts) == 20
    assert max(counts) <= encryption.DERIVATIONS


async def test_the_mount_service_limits_the_encrypted_mounts_that_start(tmp_path, monkeypatch):
    running, counts = [], []

    async def run(_):
        running.append(None)
        counts.append(len(running))
        await trio.sleep(1)
        running.pop()

    machine = LocalMountBackend(tmp_path, tmp_path, None)
    monkeypatch.setattr(machine, "_run", run)
    async with trio.open_nursery() as nursery:
        for number in range(3 * MAX_ENCRYPTED_STARTS):
            mount = MountRequest("vault", f"/mnt/{number}", key=b"k")
            machine.keep_secret(mount.target, mount)
            nursery.start_soon(machine.start, mount.target, mount, 30)
    assert (len(counts), max(counts)) == (3 * MAX_ENCRYPTED_STARTS, MAX_ENCRYPTED_STARTS)
