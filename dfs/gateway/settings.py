"""The validated options that every gateway has."""

import ssl
from dataclasses import dataclass
from pathlib import Path

from dfs.cluster.address import is_local
from dfs.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenSettings:
    """Where and how a gateway listens. Unsafe values raise `ConfigError`."""

    host: str  # an IPv6 address is in brackets
    port: int
    tls: ssl.SSLContext | None
    behind_proxy: bool
    metrics: tuple[str, int] | None
    audit_log: Path | None
    max_requests: int
    timeout: float  # seconds to wait for a quorum

    def __post_init__(self) -> None:
        if not (self.tls or self.behind_proxy or is_local(f"tcp://{self.host}:0")):
            raise ConfigError(
                f"--listen {self.host}:{self.port} would send data over the network unencrypted:"
                " add --tls-cert, or --behind-proxy if a reverse proxy terminates TLS"
            )
