"""The validated options of an S3 gateway."""

import re
from dataclasses import dataclass
from pathlib import Path

from dfs.client.filesystem import ROOT
from dfs.client.posix.namespace import Caller
from dfs.errors import ConfigError
from dfs.gateway.settings import ListenSettings
from dfs.s3.store.tree import UMASK

CACHE_SIZE = 384 << 20  # bytes
_MAX_ID = 2**32 - 2


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewaySettings(ListenSettings):
    """Adds the options that are specific to S3. Unsafe or invalid values raise `ConfigError`."""

    region: str
    domains: tuple[str, ...] = ()  # a host name below one of them names a bucket
    cors_origins: tuple[str, ...] = ()
    owner: Caller = ROOT  # of new files and directories
    umask: int = UMASK
    cache_size: int = CACHE_SIZE  # bytes for all buckets and workers together
    access_log: Path | None = None

    def __post_init__(self) -> None:
        ListenSettings.__post_init__(self)  # A dataclass with slots cannot use `super()`.
        if not re.fullmatch("[A-Za-z0-9-]{1,63}", self.region):
            raise ConfigError(
                f"--region {self.region!r} is invalid: use letters, digits and dashes"
            )
        for domain in self.domains:
            if not re.fullmatch(r"([a-z0-9_-]+\.)*[a-z][a-z0-9_-]*", domain):
                raise ConfigError(
                    f"--domain {domain!r} is not a host name: write it without a scheme, a port"
                    " or a wildcard, as in s3.example.com"
                )


def parse_owner(text: str) -> Caller:
    """Parse `UID:GID`. Raises `ConfigError`."""
    found = re.fullmatch("([0-9]{1,10}):([0-9]{1,10})", text)
    if not found or max(map(int, found.groups())) > _MAX_ID:
        raise ConfigError(f"--owner {text!r} is invalid: write two numbers, as in 1000:1000")
    return Caller(int(found[1]), int(found[2]))


def parse_umask(text: str) -> int:
    """Parse an octal mask. Raises `ConfigError`."""
    if not re.fullmatch("0?[0-7]{1,3}", text):
        raise ConfigError(f"--umask {text!r} is invalid: write three octal digits, as in 002")
    return int(text, 8)
