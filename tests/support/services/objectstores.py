"""The contract of the object stores that hold backups, and a MinIO server on loopback."""

import contextlib
import subprocess
from unittest import mock

import pytest

from dfs.errors import NotFound
from tests.support.clusters.localcluster import free_ports
from tests.support.plugins.needs import program_path
from tests.support.waiting import wait_until

BUCKET = "backups"


async def scanned(store, folder):
    found = []

    async def visit(page):
        assert len(page) <= 2
        found.extend(page.items())

    with mock.patch("dfs.client.backup.stores.PAGE", 1), mock.patch("dfs.client.backup.s3.PAGE", 1):
        await store.scan(folder, visit)
    return sorted(found)


async def check_store_contract(store):
    """Assert the behaviour on which backups rely, with a store that is empty."""
    await store.create()
    assert await store.list("a") == ({}, [])
    for name, data in {"a/b/1": b"one", "a/b/2": b"", "a/bb/1": b"x", "a/c": b"four"}.items():
        await store.put(name, data)
        assert await store.get(name) == data
    assert await store.list("") == ({}, ["a"])
    assert await store.list("a/b") == ({"1": 3, "2": 0}, [])
    for folder in ("", "a", "a/b", "absent"):
        assert await scanned(store, folder) == sorted((await store.list(folder)).objects.items())
    await store.delete("a/b", [])
    await store.delete("a/b", ["1", "absent"])
    assert await store.list("a/b") == ({"2": 0}, [])
    await store.delete("a/b", ["2"])
    assert await store.list("a") == ({"c": 4}, ["bb"])
    with pytest.raises(NotFound, match="a/b/1"):
        await store.get("a/b/1")


@contextlib.contextmanager
def minio(directory):
    """Run a server with the bucket `BUCKET`, and yield the variables that its clients need."""
    program = program_path("minio")
    address, user, password = f"127.0.0.1:{free_ports(1)}", "dummy-key", "dummy-secret"
    (directory / "data" / BUCKET).mkdir(parents=True)
    env = {"HOME": str(directory), "MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": password}
    env |= dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off")
    command, log = [program, "server", "--address", address, directory / "data"], directory / "log"
    with (
        log.open("w") as output,
        subprocess.Popen(command, env=env, stdout=output, stderr=output) as server,
    ):
        try:
            wait_until(lambda: f"API: http://{address}" in log.read_text(), 180, log.read_text)
            yield {
                "AWS_ENDPOINT_URL": f"http://{address}",
                "AWS_ACCESS_KEY_ID": user,
                "AWS_SECRET_ACCESS_KEY": password,
                "NO_PROXY": "127.0.0.1",
            }
        finally:
            server.kill()
