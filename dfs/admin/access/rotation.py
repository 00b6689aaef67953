"""`dfs cluster credential rotate`: replaces the operator credential and revokes all earlier ones.

1. A metadata node certifies a new key, and a new map accepts it in addition to the old ones.
2. The new credential is written over the old one.
3. Using the new credential, the command proposes a map that accepts no other.

One credential is valid at every moment, so an interrupted command can be repeated. The daemons keep
their own certificates.

In a planned rotation, `finish_rotation` does step 3 later, when no client has an old one any more.
"""

import logging
import os
import secrets
from collections.abc import Iterable
from pathlib import Path

import trio

from dfs.admin.access.node_credentials import NodeCredentials, subject_of
from dfs.admin.access.outdated_clients import (
    refuse_operator_in_use,
    returning_clients,
    wait_for_clients,
)
from dfs.admin.access.users import new_operator_credential, portable_credential_file
from dfs.admin.membership.members import membership
from dfs.auth.credentials import OPERATOR, PeerIdentity
from dfs.base.formatting import printable
from dfs.base.hashing import digest
from dfs.client.connect import ClusterRef
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError, DfsError, Forbidden, InUse, StaleEpoch, Unreachable
from dfs.mounts.mount_users import summarize
from dfs.system import inputs
from dfs.system.usertext import read_pem, split_pem

log = logging.getLogger(__name__)

NOTE = "operator credential rotated"
PROPAGATION_TIMEOUT = 30.0  # seconds for the nodes to learn of the new credential
_POLL = 0.5
_ID_SIZE, _MARK_SIZE = 16, 4  # bytes


async def rotate(
    file: Path, output: Path | None, timeout: float, *, keep_old: bool = False, force: bool = False
) -> list[Path]:
    """Do all three steps; returns the files that have the new one.  Raises `DfsError`, `OSError`.

    `output`: also write it there, as a file that works on any machine. `keep_old` omits step 3.
    Without it or `force`, step 3 is never done while a connected client needs the old credential,
    and `InUse` is raised instead.
    """
    own = _own(file)
    if own is not None and not os.access(own.parent, os.W_OK):  # in a container, for example
        if output is None:
            raise ConfigError(
                f"{own} cannot be replaced from here: use --output to name a file for the new "
                "credential"
            )
        own = None
    elif own is None and output is None:
        raise ConfigError(
            f"{file} does not use the operator credential: use --output to name a file for the "
            "new credential"
        )
    async with membership(file, timeout) as (cluster, members):
        known = await members.newest()
        new = _mark_of(known.operators) + secrets.token_bytes(_ID_SIZE - _MARK_SIZE)
        made = await new_operator_credential(cluster, new, timeout)
        identity = subject_of(NodeCredentials(made, b""))
        has_local_clients = not (keep_old or force) and await refuse_operator_in_use(
            cluster, identity, timeout, replaces_file=own is not None
        )
        while True:
            try:
                await members.propose(known.with_operators({*known.operators, new}), NOTE)
                break
            except StaleEpoch:  # something else was changed at that moment
                known = await members.newest()
    written = []
    if output is not None:
        replace_file(output, portable_credential_file(known, made), secret=True)
        written.append(output)
    if own is not None:
        before, _ = split_pem(inputs.read_file(own, inputs.PEM_FILE), own)
        replace_file(own, (before and before + b"\n") + made, secret=True)
        written.append(own)
    if has_local_clients and (clients := await _clients_of_copies(file, identity, timeout)):
        raise InUse(
            f"{own} has a new credential, but the old one stays valid, because"
            f" {printable(summarize(sorted(clients)))} would be cut off: distribute the new file"
            f" and run `dfs cluster credential finish {output or file}`, or rotate with --force if"
            " the credential has leaked"
        )
    if not keep_old:
        await _finish(output or file, new, timeout)
    return written


async def _clients_of_copies(file: Path, new: PeerIdentity, timeout: float) -> set[str]:
    """Return the clients that do not pick up the new credential of `file`."""
    log.info("checking that the clients on this machine get the new credential")
    give_up = trio.current_time() + PROPAGATION_TIMEOUT
    while True:
        try:
            async with membership(file, timeout) as (cluster, _):
                return await returning_clients(cluster, new, timeout)
        except Forbidden:  # the nodes may lack the new map
            if trio.current_time() >= give_up:
                raise
        await trio.sleep(_POLL)


async def finish_rotation(file: Path, wait: float, timeout: float) -> None:
    """Revoke all operator credentials but that of `file`, once no client is connected with them.

    Raises `InUse` and revokes nothing if such clients are left after `wait` seconds.
    """
    if (own := _own(file)) is None:
        raise ConfigError(
            f"{file} has no operator credential: name the file that `dfs cluster credential rotate"
            " --keep-old --output FILE` has written"
        )
    new = subject_of(NodeCredentials(read_pem(own), b""))
    new_id = bytes.fromhex(new.operator_id)
    async with membership(file, timeout) as (cluster, members):
        others = {*(await members.newest()).operators} - {new_id}
        if others and not new_id.startswith(_mark_of(others)):
            raise ConfigError(
                f"{file} does not have the newest operator credential: name the file of the last"
                " `dfs cluster credential rotate --keep-old`, or repeat that command"
            )
        await wait_for_clients(cluster, new, wait, timeout)
    await _finish(file, new_id, timeout)


def _mark_of(predecessors: Iterable[bytes]) -> bytes:
    """The beginning of the ID that replaces these. The map does not keep their order."""
    return digest(b"".join(sorted(predecessors)))[:_MARK_SIZE]


def _own(file: Path) -> Path | None:
    """Return the credential file that a cluster file uses, if it is the operator's."""
    credential = ClusterRef.load(file).credential
    if credential is None or credential.path is None:
        return None
    is_operator = subject_of(NodeCredentials(read_pem(credential.path), b"")).kind == OPERATOR
    return credential.path if is_operator else None


async def _finish(file: Path, new: bytes, timeout: float) -> None:
    """Revoke all operator credentials except `new`. Raises `DfsError`."""
    failure: DfsError | None = None
    with trio.move_on_after(PROPAGATION_TIMEOUT):
        while True:
            try:
                async with membership(file, timeout) as (_, members):
                    known = await members.newest()
                    # If another rotation has revoked it, it must not become valid again.
                    if new in known.operators:
                        await members.propose(known.with_operators({new}), NOTE)
                        return
                failure = Forbidden("another rotation has revoked the new one")
            except (Forbidden, StaleEpoch, Unreachable) as e:  # the nodes may lack the new map
                failure = e
            await trio.sleep(_POLL)
    raise DfsError(
        f"the new credential was written, but the old one is still valid ({failure}): repeat the "
        "command"
    )
