"""Removes secrets from the text of a support bundle.

The bundle never includes a file or a variable that holds secrets. Logs and error messages can still
quote one, for example a passphrase that was given in place of a path.
"""

import contextlib
import os
import re
from collections.abc import Iterable, Iterator

from dfs.diagnostics.local_files import LocalFiles
from dfs.system.vfs import pathcheck

MASK = "[redacted]"
SHORTEST = 6  # characters; masking shorter values would garble ordinary words and numbers
LARGEST_KEY = 64 << 10  # bytes that are read of a key file
_SECRET_VARIABLE = re.compile("KEY|SECRET|TOKEN|PASS", re.IGNORECASE)
_PATTERNS = (
    r"-----BEGIN [A-Z ]+-----[\w\s+/=\\]*(?:-----END [A-Z ]+-----)?",  # a PEM block
    r"\A[\w\s+/=]*-----END [A-Z ]+-----",  # the rest of one, at the start of a shortened log
    r"(?<=\d/)[\w-]{64}(?![\w-])",  # the code of an invitation
    r"(?<=://)[^/\s]+(?=@)",  # the user and the password in a URL
    r"(?<=: )\[(?:daemon|metadata|chunkserver|mount|volume\.[\w.-]+)\] .*",  # an error in dfs.toml
)


class Redactor:
    """Masks known secrets, and text that has the form of a secret."""

    def __init__(self, secrets: Iterable[str]) -> None:
        known = {text for secret in secrets if len(text := secret.strip()) >= SHORTEST}
        self._known = sorted(known, key=len, reverse=True)

    def text(self, text: str) -> str:
        """Return the text without its secrets."""
        for pattern in _PATTERNS:
            text = re.sub(pattern, MASK, text)
        for secret in self._known:
            text = text.replace(secret, MASK)
        return text

    def value(self, value: object) -> object:
        """Redact all strings in nested containers, before JSON escapes them. Bytes become hex."""
        if isinstance(value, dict):
            return {self.value(key): self.value(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [self.value(item) for item in value]
        if isinstance(value, bytes):
            return value.hex()
        return self.text(value) if isinstance(value, str) else value


def local_secrets(files: LocalFiles) -> Iterator[str]:
    """Yield the secrets that this process can know without running a key command."""
    yield from (value for name, value in os.environ.items() if _SECRET_VARIABLE.search(name))
    for command in files.key_commands():
        yield command
        yield from re.split(r"""[\s'"=]+""", command)
    for path in files.key_files():
        yield str(path)  # it may be the key itself, given by mistake
        with contextlib.suppress(OSError):  # it is missing, or belongs to another user
            if pathcheck.is_file(path):
                with path.open(encoding="utf-8-sig", errors="replace") as file:
                    yield from file.read(LARGEST_KEY).splitlines()
