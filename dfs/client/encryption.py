"""The keys of encrypted volumes, and the user secrets that unlock them.

Each volume has a random key that encrypts its file data (`dfs.chunks.sealing`). The volume stores
that key (`items.SECRET`), wrapped with the user's secret (`dfs.client.volumes.keysource`), so
changing the secret rewrites no data. scrypt makes guessing slow. Servers see neither key nor
secret. Only the volume's current item counts, even for restore points
(`dfs.client.volumes.settings`).

Servers can read items, so small files are stored as chunks and never inline. Names, sizes, times,
symbolic links and extended attributes remain visible.
"""

import contextlib
import hashlib
import os
import secrets
import threading
from typing import Final, Protocol

import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dfs.chunks.sealing import KEY_SIZE, Sealer
from dfs.client.capacity import chunkservers
from dfs.client.connect import Cluster
from dfs.client.session.session import Session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.volumes import keysource
from dfs.client.volumes.keysource import canonical, read_secret, spellings, with_hint
from dfs.client.volumes.settings import read_current
from dfs.errors import ConfigError, Forbidden
from dfs.volume import items

FILE, COMMAND, COMMAND_TIMEOUT = keysource.FILE, keysource.COMMAND, keysource.COMMAND_TIMEOUT
STATUS: Final = "seals"  # field of `node.status` of a chunkserver that takes sealed blocks
_COST = 15  # log2 of scrypt's n: 32 MiB and a tenth of a second
_SALT, _NONCE = 16, 12
DERIVATIONS = 2  # scrypt runs at once in a process, however many volumes it creates or opens
_derivations = threading.BoundedSemaphore(DERIVATIONS)


def _reset_derivations() -> None:
    """A forked child lacks the threads that would release the semaphore."""
    global _derivations
    _derivations = threading.BoundedSemaphore(DERIVATIONS)


os.register_at_fork(after_in_child=_reset_derivations)


def wrap(key: bytes, secret: bytes) -> bytes:
    """A volume's key, sealed with a secret: the SECRET item.  Blocking, as is `unwrap`."""
    salt = secrets.token_bytes(_SALT)
    nonce = secrets.token_bytes(_NONCE)
    sealed = AESGCM(_stretch(canonical(secret) or secret, salt, _COST)).encrypt(nonce, key, None)
    return items.encode_secret(salt, _COST, nonce + sealed)


def unwrap(value: bytes, secret: bytes) -> bytes:
    """Return the key in a SECRET item. Raises `Forbidden` if the secret is wrong."""
    salt, cost, sealed = items.decode_secret(value)
    nonce = sealed[:_NONCE]
    wrapped = sealed[_NONCE:]
    for spelling in spellings(secret):
        with contextlib.suppress(InvalidTag):
            return AESGCM(_stretch(spelling, salt, cost)).decrypt(nonce, wrapped, None)
    raise Forbidden("this is not the volume's key")


def _stretch(secret: bytes, salt: bytes, cost: int) -> bytes:
    if not 0 < cost <= 20:
        raise Forbidden(f"the volume's key record has an invalid key derivation cost: {cost}")
    n = 1 << cost
    with _derivations:
        return hashlib.scrypt(secret, salt=salt, n=n, r=8, p=1, maxmem=1100 * n, dklen=KEY_SIZE)


def new_key(secret: bytes | None = None) -> bytes:
    """The SECRET item of a new volume, for a secret or that of the user.  Blocking."""
    return wrap(secrets.token_bytes(KEY_SIZE), read_secret(new=True) if secret is None else secret)


class KeyCache(Protocol):
    """Keeps a volume's data key for the process that continues this one's work."""

    def get(self, volume_id: bytes) -> bytes | None:
        """The data key that was put for this volume."""

    def put(self, volume_id: bytes, key: bytes) -> None:
        """Keep a data key."""


async def unlock(
    session: Session, volume: str = "", cache: KeyCache | None = None
) -> Sealer | None:
    """Return the `Sealer` of a volume, or None if it is not encrypted. Raises `DfsError`.

    A restore point opens with the volume's current key. `volume` is the name for errors. If `cache`
    has the data key, which a rekey does not change, the user's secret is not needed.
    """
    value = await session.read(lambda txn: txn.get(items.SECRET_KEY))
    if value is None:
        return None
    if cache is not None and (key := cache.get(session.volume)):
        return Sealer(key)
    if isinstance(session, FixedSession):
        value = (await read_current(session)).settings.secret or value
    try:
        key = await trio.to_thread.run_sync(lambda: unwrap(value, read_secret()))
    except Forbidden as e:
        raise Forbidden(with_hint(f"volume {volume}: {e}" if volume else str(e))) from e
    if cache is not None:
        cache.put(session.volume, key)
    return Sealer(key)


async def change_secret(session: Session, new: bytes) -> None:
    """Seal a volume's key with another secret; raises `ConfigError`, `Forbidden`."""
    value = await session.read(lambda txn: txn.get(items.SECRET_KEY))
    if value is None:
        raise ConfigError(
            "this volume is not encrypted, so it has no key to replace: create a new volume with"
            " --encrypt and copy the files"
        )
    sealed = await trio.to_thread.run_sync(lambda: wrap(unwrap(value, read_secret()), new))
    await session.transact(lambda txn: txn.put(items.SECRET_KEY, sealed))


async def check_servers(cluster: Cluster) -> None:
    """Raise `ConfigError` naming a chunkserver that is too old for sealed blocks."""
    for name, status in (await chunkservers(cluster)).items():
        if STATUS not in status:
            raise ConfigError(
                f"{name} runs version {status['version']}, which cannot store encrypted data:"
                " upgrade it first"
            )
