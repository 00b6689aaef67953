"""Manages the users of a cluster: their grants and their credential files.

A credential file is all that a user needs. Its first line lists the cluster's addresses, and the
credential follows. `dfs --cluster FILE` and `DFS_CLUSTER` accept it in place of `cluster.json`.

A user's record is a KV entry, so concurrent commands can leave several values (*siblings*). Each
operation passes `_change` a function from the stored record (`there`, or None) to the new one. That
function runs at least twice, and must accept a record that already has its change.
"""

import contextlib
import json
import os
import secrets
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from dfs.admin.access.outdated_clients import refuse_user_in_use, require_support, wait_for_clients
from dfs.admin.restore_marks import prevent_revival
from dfs.auth.authority import new_key
from dfs.auth.credentials import USER, PeerIdentity
from dfs.auth.grants import PREFIX, Grants, check_name, decode_siblings, merge_siblings
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import FILE_FORMAT, Cluster
from dfs.client.diagnosis import reached
from dfs.client.kv import KV
from dfs.client.opening import registry
from dfs.cluster.address import is_local
from dfs.cluster.map import ClusterMap
from dfs.errors import AlreadyExists, DfsError, InUse, InvalidArgument, NotFound, Unreachable
from dfs.rpc import calls
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method, by_name
from dfs.wire.methods import auth_rpc

_ID = 8  # bytes


class UserAdmin:
    """The operations of `dfs user`. Create it with `users`."""

    def __init__(self, cluster: Cluster, timeout: float) -> None:
        """Use an open connection. `timeout` limits each request, in seconds."""
        self._cluster = cluster
        self._timeout = timeout
        self._kv = KV(cluster, space=CLUSTER_SPACE, timeout=timeout)

    async def list(self) -> dict[str, Grants]:
        """Return the grants of all users, by name."""
        found = {}
        async for entry in self._kv.scan(PREFIX):
            if (grants := _merge_siblings(entry.values)) is not None:
                found[entry.key.removeprefix(PREFIX).decode()] = grants
        return dict(sorted(found.items()))

    async def volume_ids(self) -> set[bytes]:
        """The ids of the volumes that exist.  A grant of any other id has no effect."""
        async with registry(self._cluster, mode="ro", timeout=self._timeout) as volumes:
            return {info.volume_id for info in await volumes.list()}

    async def add(
        self,
        name: str,
        volumes: dict[str, bool],
        *,
        keys: tuple[str, ...],
        admin: bool,
        until: int,
        read_keys: tuple[str, ...] = (),
        history: frozenset[str] = frozenset(),
    ) -> bytes:
        """Add a user and return the credential file.

        `volumes` maps a name to write permission. `history` names those of them with `+history`.
        """
        _key(name)  # validates the name
        granted = await self._volumes(volumes)
        new = Grants(secrets.token_bytes(_ID), admin, until, granted, history=history)
        new = _with_keys(new, keys, read_keys)

        def begin(there: Grants | None) -> Grants:
            if there is not None and there.credential != new.credential:
                raise AlreadyExists(
                    f"user {name} already exists: change the grants with `dfs user grant`, or "
                    "issue a new credential with `dfs user rotate`"
                )
            return there or new

        file = await self._file(name, new.credential)  # first, because a user needs a credential
        await self._change(name, begin)
        return file

    async def rotate(self, name: str) -> bytes:
        """Revoke a user's credential, and return a new credential file."""
        _key(name)
        credential = secrets.token_bytes(_ID)
        file = await self._file(name, credential)
        seen: set[bytes] = set()

        def change(there: Grants | None) -> Grants:
            old = _existing(name, there)
            if seen and old.credential not in seen:
                raise InUse(
                    f"another command has just issued a new credential file for {name}, and that "
                    "file is now the valid one"
                )
            # A later call may find the old ID, the new one, or b"" if siblings disagree. Any other
            # ID comes from a concurrent rotation.
            seen.update((old.credential, credential, b""))
            return replace(old, credential=credential, rotating=False)

        await self._change(name, change)
        return file

    async def rotate_if_unused(self, name: str) -> bytes:
        """Like `rotate`, but raise `InUse` instead of cutting off the user's running clients."""
        _key(name)
        await refuse_user_in_use(self._cluster, name, self._timeout)
        return await self.rotate(name)

    async def begin_rotation(self, name: str) -> bytes:
        """Return a file with a second credential for a user. A repetition keeps that one valid."""
        before = await self._read(name)
        await require_support(self._cluster, self._timeout)

        def change(there: Grants | None) -> Grants:
            old = _existing(name, there)
            if old.credential != before.credential:
                raise _rotated_meanwhile(name)
            return replace(old, rotating=True)

        return await self._file(name, (await self._change(name, change)).successor)

    async def finish_rotation(self, name: str, wait: float) -> None:
        """Revoke a user's first credential once no client has it. Raises `InUse` after `wait` s."""
        before = await self._read(name)
        if not before.rotating:
            raise NotFound(
                f"user {name} has no rotation on record: `dfs user rotate --keep-old {name}` begins"
                " or resumes one"
            )
        new = before.successor
        identity = PeerIdentity(USER, f"{name}/{new.hex()}")
        await wait_for_clients(self._cluster, identity, wait, self._timeout)

        def change(there: Grants | None) -> Grants:
            old = _existing(name, there)
            if not old.accepts(new.hex()):  # It may have leaked, and must stay revoked.
                raise _rotated_meanwhile(name)
            return old if old.credential == new else replace(old, credential=new, rotating=False)

        await self._change(name, change)

    async def _read(self, name: str) -> Grants:
        """Return the record of a user who has a valid credential. Raises `NotFound`."""
        grants = _existing(name, _merge_siblings((await self._kv.get(_key(name))).values))
        if not grants.credential:
            raise NotFound(f"user {name} has no valid credential: run `dfs user rotate {name}`")
        return grants

    async def reissue(self, name: str) -> bytes:
        """Return another file for a user's current credential. Nothing is revoked."""
        grants = await self._read(name)
        return await self._file(name, grants.newest_credential)

    async def move_grants(self, name: str, new_ids: dict[bytes, bytes]) -> None:
        """Make a user's grants follow volumes that were restored under new IDs."""

        def change(there: Grants | None) -> Grants:
            old = _existing(name, there)
            return replace(old, volumes={new_ids.get(v, v): g for v, g in old.volumes.items()})

        await self._change(name, change)

    async def grant(
        self,
        name: str,
        volumes: dict[str, bool],
        keys: tuple[str, ...],
        until: int | None = None,
        read_keys: tuple[str, ...] = (),
        history: frozenset[str] = frozenset(),
    ) -> Grants:
        """Add or change grants of volumes and keys, or the expiry. Return all the user's grants."""
        _key(name)
        granted = await self._volumes(volumes)

        def change(there: Grants | None) -> Grants:
            old = _existing(name, there)
            # A grant of the same name and another id is for a volume that was deleted.
            others = {v: given for v, given in old.volumes.items() if given[0] not in volumes}
            kept = (given[0] for v, given in others.items() if v not in granted)
            return replace(
                _with_keys(old, keys, read_keys),
                volumes={**others, **granted},
                history=old.history.intersection(kept) | history,
                until=old.until if until is None else until,
            )

        return await self._change(name, change)

    async def revoke(self, name: str, volumes: tuple[str, ...], keys: tuple[str, ...]) -> None:
        """Revoke grants of volumes and keys. If none are named, delete the user."""
        if not volumes and not keys:
            entry = await self._kv.get(_key(name))
            _existing(name, _merge_siblings(entry.values))
            await prevent_revival(self._kv, entry.key)
            while entry.values:  # also delete concurrently written values
                await self._kv.delete(entry.key, context=entry.context)
                entry = await self._kv.get(entry.key)
            return
        gone = _prefixes(keys)
        begun = False  # After the first call, grants are missing because they were revoked here.

        def change(there: Grants | None) -> Grants:
            nonlocal begun
            old = _existing(name, there)
            names = {granted for granted, _ in old.volumes.values()}
            missing = [volume for volume in volumes if volume not in names]
            missing += [
                f"keys {key!r}" for key in keys if os.fsencode(key) not in old.readable_keys
            ]
            if missing and not begun:
                raise NotFound(f"user {name} was not granted {', '.join(missing)}")
            begun = True
            left = {v: given for v, given in old.volumes.items() if given[0] not in volumes}
            writable = _without(old.keys, gone)
            readable = _without(old.read_keys, gone)
            history = old.history.difference(volumes)
            return replace(old, volumes=left, keys=writable, read_keys=readable, history=history)

        await self._change(name, change)

    async def _change(self, name: str, change: Callable[[Grants | None], Grants]) -> Grants:
        """Apply `change` to a user's record until a read confirms it, and return the record.

        Concurrent writes are merged, which may drop a change. Its writer notices and applies it
        again.
        """
        key = _key(name)
        attempt = 0
        while True:
            if attempt > 1:
                await trio.sleep(self._cluster.random.uniform(0.1, 1.0))
            entry = await self._kv.get(key)
            there = _merge_siblings(entry.values)
            new = change(there)
            if attempt and len(entry.values) == 1 and new == there:
                return new
            await self._kv.put(key, new.encode(), context=entry.context)
            attempt += 1

    async def _volumes(self, wanted: dict[str, bool]) -> dict[bytes, tuple[str, bool]]:
        if not wanted:
            return {}
        async with registry(self._cluster, mode="ro", timeout=self._timeout) as volumes:
            found = {name: (await volumes.find(name)).volume_id for name in wanted}
        return {found[name]: (name, writes) for name, writes in wanted.items()}

    async def _file(self, name: str, credential: bytes) -> bytes:
        who = f"{name}/{credential.hex()}"
        made = await new_user_credential(self._cluster, who, self._timeout)
        return portable_credential_file(self._cluster.get_map(), made)


async def new_user_credential(cluster: Cluster, name: str, timeout: float) -> bytes:
    """Return a new key and its certificates for USER/CREDENTIAL_ID; raises `DfsError`."""
    request = partial(auth_rpc.AuthCertifyRequest, name)
    return await _certify_new_key(cluster, auth_rpc.CERTIFY, request, timeout)


async def new_operator_credential(cluster: Cluster, operator_id: bytes, timeout: float) -> bytes:
    """Return a new key and its certificates for an operator; raises `DfsError`."""
    request = partial(auth_rpc.AuthOperatorRequest, operator_id)
    return await _certify_new_key(cluster, auth_rpc.CERTIFY_OPERATOR, request, timeout)


async def request_credential(
    cluster: Cluster, method: str, who: str | bytes, timeout: float
) -> bytes:
    """COMPAT(0.5): one of the two functions above, selected by the name of its RPC method."""
    named = by_name(method)
    named.reply = auth_rpc.CERTIFY.reply
    return await _certify_new_key(cluster, named, lambda public: (who, public), timeout)


async def _certify_new_key[RequestT: WireTuple](
    cluster: Cluster,
    method: Method[RequestT, auth_rpc.AuthCertificatesReply],
    request_for: Callable[[bytes], RequestT],
    timeout: float,
) -> bytes:
    """A new key and its certificates, PEM, from a metadata node; raises `DfsError`."""
    private, public = new_key()
    failure: DfsError = Unreachable("the cluster has no metadata node")
    for node in cluster.get_map().nodes:
        if not node.metadata_addr:
            continue
        try:
            reply, _ = await calls.call(
                cluster.rpc, node.metadata_addr, method, request_for(public), timeout=timeout
            )
        except Unreachable as e:
            failure = e
        else:
            return private + reply.certificates
    raise failure


def portable_credential_file(known: ClusterMap, credential: bytes) -> bytes:
    """Return a credential file that also lists the cluster's addresses."""
    addresses = [node.metadata_addr for node in known.nodes if node.metadata_addr]
    seeds = [address for address in addresses if not is_local(address)] or addresses
    cluster = {"format": FILE_FORMAT, "cluster_id": known.cluster_id.hex(), "seeds": seeds}
    return json.dumps(cluster).encode() + b"\n" + credential


@contextlib.asynccontextmanager
async def users(file: Path, timeout: float) -> AsyncIterator[UserAdmin]:
    """Open the `UserAdmin` of a cluster file's cluster for the duration of a `with` block."""
    async with reached(file) as cluster:
        await cluster.refresh_map()
        yield UserAdmin(cluster, timeout)


def _key(name: str) -> bytes:
    """Return the KV key of a user's record. Raises `InvalidArgument`."""
    check_name(name)
    return PREFIX + name.encode()


def _prefixes(keys: tuple[str, ...]) -> tuple[bytes, ...]:
    return tuple(map(os.fsencode, keys))


def _without(prefixes: tuple[bytes, ...], gone: tuple[bytes, ...]) -> tuple[bytes, ...]:
    return tuple(prefix for prefix in dict.fromkeys(prefixes) if prefix not in gone)


def _with_keys(old: Grants, keys: tuple[str, ...], read_keys: tuple[str, ...]) -> Grants:
    """Grant prefixes, each in place of an earlier grant of the other kind."""
    writable = _prefixes(keys)
    readable = _prefixes(read_keys)
    new = replace(
        old,
        keys=_without((*old.keys, *writable), readable),
        read_keys=_without((*old.read_keys, *readable), writable),
    )
    for text, prefix in zip(read_keys, readable, strict=True):
        if prefix.startswith(new.keys + writable):
            raise InvalidArgument(
                f"keys {text!r} cannot be read-only, because a --keys grant covers them: revoke"
                " that grant first"
            )
    return new


def _merge_siblings(values: tuple[bytes, ...]) -> Grants | None:
    """Merge the siblings of a record. If they have different credentials, neither is valid."""
    found = decode_siblings(values)
    if len({grants.credential for grants in found}) > 1:
        values = tuple(replace(grants, credential=b"", rotating=False).encode() for grants in found)
    return merge_siblings(values)


def _rotated_meanwhile(name: str) -> InUse:
    return InUse(
        f"another command has just changed the credential of user {name}: use its file, or run"
        f" `dfs user rotate {name}`"
    )


def _existing(name: str, grants: Grants | None) -> Grants:
    if grants is None:
        raise NotFound(f"there is no user {name}: `dfs user list` lists the users")
    return grants
