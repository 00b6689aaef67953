"""A change of a policy keeps what it does not name, and each machine runs what it can reach."""

from dataclasses import replace

import pytest
from pyrage import x25519

from dfs.admin.backups.runner import BackupRunner
from dfs.errors import InvalidArgument
from tests.unit.admin.backups.backup_site import make_site

KEY = str(x25519.Identity.generate().to_public())
UNUSUAL = {"every": 77, "keep": 400, "full_every": 3, "grace": 5, "check_every": 0, "start": 9}


async def test_a_replaced_policy_keeps_every_setting_that_is_not_named():
    async with make_site(recipients=(KEY,), **UNUSUAL) as site:
        policy = (await site.statuses())["p"].policy
        for change in ({}, {"every": 60}, {"grace": None}, {"target": "other"}, {"keep": 2}):
            changed = await site.runner.define("p", "v", change, overwrite=True)
            assert changed == (policy := replace(policy, created=changed.created, **change))
        assert (await site.statuses())["p"].policy == policy
        await site.back_up()
        assert (await site.stored())[-1].recipients == (KEY,)
        with pytest.raises(InvalidArgument, match="--no-encrypt"):
            await site.runner.define("p", "v", {"target": ""}, overwrite=True)
        await site.runner.define("p", "v", {"recipients": ()}, overwrite=True)
        await site.back_up()
        assert (await site.stored())[-1].recipients == ()


async def test_a_change_that_does_not_name_the_target_does_not_prepare_an_empty_disk():
    async with make_site() as site:
        await site.back_up()
        record = (await site.statuses())["p"].record
        del site.stores["p"]  # Its disk is not mounted.
        await site.runner.define("p", "v", {"every": 60}, overwrite=True)
        assert (await site.statuses())["p"].record == record
        assert (await site.back_up()).result == "failed"
        await site.runner.define("p", "v", {"target": "memory"}, overwrite=True)
        assert (await site.back_up()).result == "full"


async def test_a_new_policy_continues_encrypted_backups_in_plain_text_only_if_asked():
    async with make_site(recipients=(KEY,)) as site:
        await site.back_up()
        await site.runner.remove("p")
        with pytest.raises(InvalidArgument, match=f"--encrypt-to {KEY}, or --no-encrypt"):
            await site.runner.define("p", "v", {"target": "memory"})
        assert await site.statuses() == {}
        policy = await site.runner.define("p", "v", {"target": "memory", "recipients": ()})
        assert (policy.every, policy.keep, policy.recipients) == (86400, 30, ())


async def test_a_forgotten_name_adds_no_plain_policy_beside_an_encrypted_one():
    async with make_site(recipients=(KEY,)) as site:
        target = (await site.statuses())["p"].policy.target
        with pytest.raises(InvalidArgument, match="use --name p --replace"):
            await site.runner.define("v", "v", {"target": target, "every": 60}, overwrite=True)
        assert list(await site.statuses()) == ["p"]


async def test_a_timer_leaves_a_policy_whose_target_it_lacks_to_the_machine_that_added_it():
    async with make_site() as site:

        def runner_of(machine):
            return BackupRunner(
                site.volumes, site.chunks, open_store=lambda _, n: site.stores[n], machine=machine
            )

        await runner_of("one").define("far", "v", {"target": "/a disk of machine one"})
        await runner_of("one").define("snapshots", "v", {})
        assert {outcome.policy for outcome in await runner_of("two").run()} == {"p", "snapshots"}
        assert [outcome.policy for outcome in await runner_of("one").run()] == ["far"]
