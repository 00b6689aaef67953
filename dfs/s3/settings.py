"""The validated options of a gateway."""

import re
import ssl
from dataclasses import dataclass
from pathlib import Path

from dfs.cluster.address import is_local
from dfs.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewaySettings:
    """Where and how a gateway listens. Unsafe or invalid values raise `ConfigError`."""

    host: str  # an IPv6 address is in brackets
    port: int
    tls: ssl.SSLContext | None
    behind_proxy: bool
    metrics: tuple[str, int] | None
    audit_log: Path | None
    region: str
    max_requests: int
    timeout: float  # seconds to wait for a quorum

    def __post_init__(self) -> None:
        if not (self.tls or self.behind_proxy or is_local(f"tcp://{self.host}:0")):
            raise ConfigError(
                f"--listen {self.host}:{self.port} would send objects over the network unencrypted:"
                " add --tls-cert, or --behind-proxy if a reverse proxy terminates TLS"
            )
        if not re.fullmatch("[A-Za-z0-9-]{1,63}", self.region):
            raise ConfigError(
                f"--region {self.region!r} is invalid: use letters, digits and dashes"
            )
