"""All interfaces check volume settings alike, and a bad stored value can be found and repaired."""

import contextlib
from functools import partial
from random import Random

import click
import pytest

from dfs.cli.volumes.volume_cmd import create, set_
from dfs.client.opening import open_volume
from dfs.client.registry import begin
from dfs.client.snapshots import clone_volume
from dfs.client.volumes.reconfigure import change_volume
from dfs.client.volumes.usage import change_limits, usages
from dfs.csi.refusal import Refused
from dfs.csi.requests import parameters
from dfs.errors import AlreadyExists, ConfigError, InvalidArgument
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.monitor.poller import ClusterMonitor
from dfs.mountservice import dockervolume
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume.parameters import PARAMETERS, parse_params
from tests.unit.client.backup.streams import registry, send, take

# Each key has a valid input, its value, and invalid inputs.
SAMPLES = {
    "quota_bytes": ("10G", 10 << 30, ["much", "-1", "9E", "", -1, 1 << 63, True, float("nan")]),
    "quota_inodes": ("100", 100, ["1.5", "0", "1K", [1], float("inf")]),
    "history": ("1h:1d", "1h:1d", ["often", "1d:1h", "", 7, False]),
    "history_budget": ("2G", 2 << 30, ["often", "-1", "", False]),
    "history_minimum": ("2d", "2d", ["often", "1h:1d", "", False]),
    "copies": ("2", 2, ["two", "0", "99", "262911", -1, 99, 1.5, True]),
    "erasure": ("4+2", (4, 2), ["4", "99+1", 4]),
    "compress": ("False", False, ["no", 2]),
    "acls": ("false", False, ["no", 2]),
    "encrypt": ("true", True, ["a passphrase", b"key"]),
    "block": ("xfs", "xfs", ["btrfs", 4]),
    "owner": ([1, 2], (1, 2), ["alice", (1,), (-1, 0), ("1", "2")]),
}


def from_command(command, row, text):
    return command.make_context("dfs", [row.flag, text, "v"]).params[row.flag[2:].replace("-", "_")]


def interfaces(row):
    yield lambda text: parse_params({row.key: text})[row.key]
    if row.mutable:
        yield from (partial(from_command, command, row) for command in (create, set_))
    if row.storage_class:
        yield lambda text: parameters({row.storage_class: text})[row.key]
    if row.docker:
        yield lambda text: dockervolume.parse("v", {row.docker: text}).params[row.key]


@pytest.mark.parametrize("key", PARAMETERS)
def test_all_interfaces_accept_and_refuse_the_same_text(key):
    valid, value, invalid = SAMPLES[key]
    for parse in interfaces(PARAMETERS[key]):
        assert parse(valid) == value
        for text in (text for text in invalid if isinstance(text, str)):
            with pytest.raises((InvalidArgument, Refused, click.BadParameter)):
                parse(text)


def test_python_honours_other_interfaces_names_and_warns_of_unknown_ones(caplog):
    given = {"size": 1e3, "quota-files": "5", "no_compress": True, "history": None, "team": "a"}
    expected = {"quota_bytes": 1000, "quota_inodes": 5, "compress": False, "team": "a"}
    assert parse_params(given) == expected
    assert "'team' is not a volume setting" in caplog.text


@contextlib.asynccontextmanager
async def empty_cluster():
    async with make_whole_cluster(Random(1)) as world, registry(world) as volumes:
        yield world, volumes


async def test_invalid_settings_create_and_change_nothing():
    invalid = [{key: value} for key, (*_, values) in SAMPLES.items() for value in values]
    invalid += [{"size": 1, "quota_bytes": 2}, {"secret": "text"}, {"mirror": "b"}, {"csi": 1}]
    async with empty_cluster() as (_, volumes):
        before = await volumes.create("v")
        for params in invalid:
            with pytest.raises(InvalidArgument):
                await clone_volume(volumes, "v", "new", params=params)
        for params in (*invalid, {"copies": 9}):
            with pytest.raises(InvalidArgument):
                await volumes.create("new", params)
        for params in (*invalid, {"copies": 9}, {"encrypt": True}):
            with pytest.raises(InvalidArgument):
                await change_volume(volumes, "v", {"quota_inodes": 5, **params})
        with pytest.raises(InvalidArgument):
            await change_limits(volumes, "v", "much")
        assert await volumes.list() == [before]


async def test_request_for_encryption_never_yields_a_plain_volume(tmp_path, monkeypatch):
    (tmp_path / "key").write_text("a passphrase for this test only")
    async with empty_cluster() as (_, volumes):
        with pytest.raises(ConfigError):
            await volumes.create("vault", {"encrypt": True})
        monkeypatch.setenv("DFS_KEY_FILE", str(tmp_path / "key"))
        await volumes.create("vault", {"encrypt": True})
        async with open_volume(volumes.cluster, "vault", require_encryption=True) as vault:
            assert await vault.list() == []
        plain = await volumes.create("plain")
        with pytest.raises(InvalidArgument, match="cannot be encrypted"):
            await clone_volume(volumes, "plain", "clone", params={"encrypt": True})
        interrupted = volumes.new("half", {**plain.params, "name": "half"})
        await volumes.session.transact(partial(begin, new=interrupted))
        with pytest.raises(AlreadyExists, match="other options"):
            await volumes.create("half", {"encrypt": True})
        assert (await volumes.create("half")).volume_id == interrupted.volume_id


async def invalid_settings(monitor):
    checks = (await monitor.poll()).checks
    return next((check.details for check in checks if check.code == "SETTING_INVALID"), {})


@pytest.mark.full
@pytest.mark.parametrize(
    ("key", "value"),
    [("quota_bytes", "10G"), ("quota_bytes", None), ("quota_inodes", -1), ("history", 7)],
)
async def test_bad_stored_value_is_reported_breaks_nothing_and_can_be_repaired(key, value):
    async with empty_cluster() as (world, volumes):
        bad = await volumes.create_prepared("bad", {key: value})
        await volumes.create_prepared("good", {"quota_bytes": 1e9})
        async with open_volume(world.connect("writer"), "bad") as volume:
            await volume.write_bytes("f", b"data")
        assert [*(await usages(volumes.cluster, [bad.volume_id])).values()] == [(4, 2, 0, 0, 0)]
        await GcCycle(world.connect("collector"), RefCounts(":memory:")).run()
        await take(world, "copy", (await send(world, "bad")).all())
        monitor = ClusterMonitor(world.connect("monitor"))
        found = await invalid_settings(monitor)
        assert [*found] == ["bad"]
        assert PARAMETERS[key].flag in found["bad"]
        await change_volume(volumes, "bad", {key: SAMPLES[key][0]})
        assert not await invalid_settings(monitor)


async def test_ignored_request_for_encryption_is_reported():
    async with empty_cluster() as (world, volumes):
        await volumes.create_prepared("vault", {"encrypt": True})
        found = await invalid_settings(ClusterMonitor(world.connect("monitor")))
        assert "not encrypted" in found["vault"]


@pytest.mark.parametrize("size", [0.0, 0.5, 4e6, False])
async def test_stream_with_chunk_size_that_is_no_integer_is_refused(size, monkeypatch):
    monkeypatch.setattr("dfs.client.backup.source.sent_params", lambda _: {"chunk_size": size})
    async with empty_cluster() as (world, volumes):
        await volumes.create("source")
        with pytest.raises(InvalidArgument, match="as the volume's chunk_size"):
            await take(world, "copy", (await send(world, "source")).all())
