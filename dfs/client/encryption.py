"""Encrypted volumes: their keys, and where the secrets that open those come from.

Each has a random key with which its file data is sealed (`dfs.chunks.sealing`).  The key lies in
the volume itself (`items.SECRET`), sealed with a secret of the user's, so another secret is given
without writing data anew.  Servers never see either.  Only the item that the volume has now counts,
also for its past states (`dfs.client.settings`).

A secret is whatever is in the file that `DFS_KEY_FILE` names, or what the command `DFS_KEY_COMMAND`
prints: a passphrase, random bytes, the answer of a key service.  scrypt slows down who guesses.

Small files are chunks here, too, as what lies in items could be read by servers.  Names, sizes,
times, symbolic links and extended attributes are such items.
"""

import hashlib
import os
import secrets
import shlex
import subprocess
from pathlib import Path

import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dfs.chunks.sealing import KEY_SIZE, Sealer
from dfs.client.capacity import chunkservers
from dfs.client.connect import Cluster
from dfs.client.session.fixed import FixedSession
from dfs.client.session.session import Session
from dfs.client.settings import read_present
from dfs.errors import ConfigError, Forbidden
from dfs.volume import items

FILE, COMMAND = "DFS_KEY_FILE", "DFS_KEY_COMMAND"
COMMAND_TIMEOUT = 60.0  # seconds; somebody may have to type
STATUS = "seals"  # field of `node.status` of a chunkserver that takes sealed blocks
_COST = 15  # log2 of scrypt's n: 32 MiB and a tenth of a second
_SALT, _NONCE = 16, 12


def find_secret() -> bytes:
    """The user's secret; raises `ConfigError`.  Blocking."""
    if command := os.environ.get(COMMAND):
        try:
            done = subprocess.run(  # noqa: S603 - it is the user's
                shlex.split(command), stdout=subprocess.PIPE, check=True, timeout=COMMAND_TIMEOUT
            )
        except (OSError, ValueError, subprocess.SubprocessError) as e:
            raise ConfigError(f"the command in {COMMAND} gave no key: {e}") from e
        found, source = done.stdout, f"the command in {COMMAND}"
    elif path := os.environ.get(FILE):
        try:
            found, source = Path(path).read_bytes(), path
        except OSError as e:
            raise ConfigError(f"the key {path} cannot be read: {e.strerror}") from e
    else:
        raise ConfigError(
            f"this volume is encrypted: name the file with its key in {FILE}, or a command that"
            f" prints it in {COMMAND}"
        )
    if not (found := found.strip()):  # editors and `echo` end it with a line
        raise ConfigError(f"{source}: there is nothing in it")
    return found


def wrap(key: bytes, secret: bytes) -> bytes:
    """A volume's key, sealed with a secret: the SECRET item.  Blocking, as is `unwrap`."""
    salt, nonce = secrets.token_bytes(_SALT), secrets.token_bytes(_NONCE)
    sealed = AESGCM(_stretch(secret, salt, _COST)).encrypt(nonce, key, None)
    return items.encode_secret(salt, _COST, nonce + sealed)


def unwrap(value: bytes, secret: bytes) -> bytes:
    """The key in a SECRET item; raises `Forbidden` if that is not the secret."""
    salt, cost, sealed = items.decode_secret(value)
    try:
        key = AESGCM(_stretch(secret, salt, cost)).decrypt(sealed[:_NONCE], sealed[_NONCE:], None)
    except InvalidTag:
        raise Forbidden("this is not the volume's key") from None
    return key


def _stretch(secret: bytes, salt: bytes, cost: int) -> bytes:
    if not 0 < cost <= 20:
        raise Forbidden(f"the volume's key asks for the impossible cost {cost}")
    n = 1 << cost
    return hashlib.scrypt(secret, salt=salt, n=n, r=8, p=1, maxmem=1100 * n, dklen=KEY_SIZE)


def new_key(secret: bytes | None = None) -> bytes:
    """The SECRET item of a new volume, for a secret or that of the user.  Blocking."""
    return wrap(secrets.token_bytes(KEY_SIZE), find_secret() if secret is None else secret)


async def unlock(session: Session, volume: str = "") -> Sealer | None:
    """What seals the data of a volume, None if it is not encrypted; raises `DfsError`.

    A past state opens with the key that the volume has now.  `volume`: its name, for errors.
    """
    value = await session.read(lambda txn: txn.get(items.SECRET_KEY))
    if value is None:
        return None
    if isinstance(session, FixedSession):
        value = (await read_present(session)).settings.secret or value
    try:
        return Sealer(await trio.to_thread.run_sync(lambda: unwrap(value, find_secret())))
    except Forbidden as e:
        raise Forbidden(f"volume {volume}: {e}" if volume else str(e)) from e


async def change_secret(session: Session, new: bytes) -> None:
    """Seal a volume's key with another secret; raises `ConfigError`, `Forbidden`."""
    value = await session.read(lambda txn: txn.get(items.SECRET_KEY))
    if value is None:
        raise ConfigError("this volume is not encrypted, and cannot be any more")
    sealed = await trio.to_thread.run_sync(lambda: wrap(unwrap(value, find_secret()), new))
    await session.transact(lambda txn: txn.put(items.SECRET_KEY, sealed))


async def check_servers(cluster: Cluster) -> None:
    """Raise `ConfigError` naming a chunkserver that is too old for sealed blocks."""
    for name, status in (await chunkservers(cluster)).items():
        if STATUS not in status:
            raise ConfigError(
                f"{name} runs version {status['version']}, which cannot store encrypted data:"
                " upgrade it first"
            )
