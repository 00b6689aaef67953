"""Errors are recognised by their classes and details, whatever their messages say."""

import errno

import pytest

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client import opening
from dfs.client.diagnosis import reason
from dfs.client.session.router import VolumeRouter
from dfs.errors import FsError, NoQuorum, VolumeNotFound, WrongCluster
from tests.unit.client.history.support import past


def reworded_silence(cluster, volume_id):
    """What a write-back raises without a quorum, with none of the usual words."""
    cause = VolumeRouter(cluster, volume_id).no_quorum(1)
    cause.args = ("reworded",)
    error = FsError("reworded", errno.EIO)
    error.__cause__ = cause
    return error


async def test_a_missing_quorum_is_explained_and_a_similar_message_is_not():
    async with past() as world:
        info, _ = await opening.find_volume(world.cluster, "v")

        async def in_the_volume(error):
            async with world.open():
                raise error

        async def in_the_registry(error):
            async with opening.registry(world.cluster) as volumes:
                await volumes.find("v")
                raise error

        for block in (in_the_volume, in_the_registry):
            with pytest.raises(NoQuorum, match=r"^volume v: no quorum"):
                await block(reworded_silence(world.cluster, info.volume_id))
            for similar in (
                FsError(f"/quorum/{info.volume_id.hex()}: no such file", errno.ENOENT),
                VolumeNotFound(f"no volume is named {SYSTEM_VOLUME.hex()}"),
            ):
                with pytest.raises(type(similar)) as caught:
                    await block(similar)
                assert caught.value is similar


def test_another_cluster_is_named_from_details_or_from_an_older_daemons_text():
    new = WrongCluster("reworded", b"\xaa" * 16, b"\xbb" * 16)
    old = WrongCluster(f"'dfs' belongs to cluster {'aa' * 16}, 'node1' to {'bb' * 16}; check it")
    assert (
        reason(new, "tcp://a") == reason(old, "tcp://a") == "serves cluster bbbbbbbb, not aaaaaaaa"
    )
