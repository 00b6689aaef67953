"""Encrypts the parts of a backup in the age format (age-encryption.org/v1) with X25519 keys."""

from collections.abc import Sequence
from pathlib import Path
from typing import cast

import pyrage
import trio

from dfs.client.volumes.keysource import read_file
from dfs.errors import ConfigError, Corrupt, Forbidden, InvalidArgument
from dfs.system import usertext

UNKNOWN_RECIPIENTS = ("unknown",)  # of an encrypted backup whose catalog was lost


def normalize_recipients(texts: Sequence[str]) -> tuple[str, ...]:
    """Return distinct public keys in a fixed order. Raises `InvalidArgument`."""
    try:
        return tuple(sorted({str(pyrage.x25519.Recipient.from_str(t.strip())) for t in texts}))
    except pyrage.RecipientError, UnicodeError:
        raise InvalidArgument(  # The text is not shown, because it may be the secret key.
            "--encrypt-to needs an age public key, which begins with age1: `age-keygen -o FILE`"
            " creates a key pair, and `age-keygen -y FILE` prints its public key"
        ) from None


async def encrypt(data: bytes, recipients: Sequence[str]) -> bytes:
    """Return an age file that the secret key of any of the recipients can open."""
    keys = [pyrage.x25519.Recipient.from_str(text) for text in recipients]
    return cast("bytes", await trio.to_thread.run_sync(pyrage.encrypt, data, keys))


class AgeIdentities:
    """The secret keys in the files that `age-keygen` writes."""

    def __init__(self, files: Sequence[Path] = ()) -> None:
        """Raises `ConfigError`."""
        self._keys = [key for file in files for key in _read_keys(file)]

    def __bool__(self) -> bool:
        return bool(self._keys)

    def check(self, recipients: Sequence[str], what: str) -> None:
        """Raise `Forbidden` if `what` is encrypted for other keys than these."""
        if tuple(recipients) == UNKNOWN_RECIPIENTS:
            if not self._keys:
                raise Forbidden(f"{what} is encrypted: give --identity FILE")
        elif recipients and not any(str(key.to_public()) in recipients for key in self._keys):
            raise Forbidden(
                f"{what} is encrypted: give --identity FILE with the secret key of"
                f" {' or '.join(recipients)}"
            )

    def secret_keys(self) -> list[str]:
        """The keys as they are written in their files."""
        return [*map(str, self._keys)]

    async def decrypt(self, data: bytes, what: str) -> bytes:
        """Decrypt and authenticate an age file. Raises `Corrupt`."""
        try:
            return cast("bytes", await trio.to_thread.run_sync(pyrage.decrypt, data, self._keys))
        except (pyrage.DecryptError, OSError) as e:
            raise Corrupt(f"{what} is damaged and cannot be decrypted: {e}") from e


def _read_keys(file: Path) -> list[pyrage.x25519.Identity]:
    text = usertext.decode(read_file(file), str(file))
    lines = (line.partition("#")[0].strip() for line in text.splitlines())
    problem = ConfigError(f"{file} is not an age identity file: give the file of `age-keygen -o`")
    try:
        keys = [pyrage.x25519.Identity.from_str(line) for line in lines if line]
    except pyrage.IdentityError:
        raise problem from None
    if not keys:
        raise problem
    return keys
