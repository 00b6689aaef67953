"""`dfs user key`, which manages the access keys for the gateways."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import local_time
from dfs.cli.common.completion import user_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    json_result,
    quorum_timeout,
    run_async,
)
from dfs.cli.common.spellings import CommandGroup

if TYPE_CHECKING:
    from dfs.admin.access.access_keys import AccessKeyStore
    from dfs.auth.access_keys import AccessKey


@click.group(cls=CommandGroup)
def key() -> None:
    """Manage access keys for S3 and `dfs kv serve`.

    An access key has the grants of its user. Deleting the user or running `dfs user rotate`
    revokes all of the user's keys.
    """


def _with_keys[T](cluster_path: str | None, work: "Callable[[AccessKeyStore], Awaitable[T]]") -> T:
    from dfs.admin.access.access_keys import AccessKeyStore
    from dfs.client.diagnosis import reached

    async def run() -> T:
        async with reached(cluster_file(cluster_path)) as cluster:
            return await work(AccessKeyStore(cluster, quorum_timeout()))

    return run_async(run)


def _as_json(found: "AccessKey") -> JsonObject:
    return {"access_key_id": found.id, "user": found.user, "created": found.created}


@key.command()
@cluster_option
@json_option
@click.argument("name", shell_complete=user_names)
def add(cluster_path: str | None, as_json: bool, name: str) -> None:
    """Create an access key for a user.

    The command prints the key as the environment variables that S3 clients read. No command shows
    the secret again. A user can have several keys.

    \b
    Example:
      export $(dfs user key add alice)
    """
    new = _with_keys(cluster_path, lambda keys: keys.add(name))
    if as_json:
        echo_json({**_as_json(new), "secret_access_key": new.secret})
    else:
        click.echo(f"AWS_ACCESS_KEY_ID={new.id}\nAWS_SECRET_ACCESS_KEY={new.secret}")


@key.command("list")
@cluster_option
@json_option
@click.argument("name", required=False, shell_complete=user_names)
def list_(cluster_path: str | None, as_json: bool, name: str | None) -> None:
    """List the access keys of one user or of all users.

    A key is active, expired or revoked. An expired key works again if you extend its user's
    grants. A revoked key never works again, and you can remove it.
    """
    found = _with_keys(cluster_path, lambda keys: keys.list(name))
    if as_json:
        echo_json([{**_as_json(one), "state": state} for one, state in found.items()])
        return
    if not found:
        click.echo("no access keys: add one with `dfs user key add`", err=True)
    width = max((len(one.user) for one in found), default=0)
    for one, state in found.items():
        click.echo(f"{one.id}  {one.user:{width}}  {state:7}  created {local_time(one.created)}")


@key.command()
@cluster_option
@json_result
@click.argument("key_id")
def remove(cluster_path: str | None, key_id: str) -> JsonObject:
    """Remove an access key.

    Within 10 seconds, gateways refuse the key and the URLs that were presigned with it.
    """
    removed = _with_keys(cluster_path, lambda keys: keys.remove(key_id))
    click.echo(f"removed access key {removed.id} of user {removed.user}")
    return _as_json(removed)
