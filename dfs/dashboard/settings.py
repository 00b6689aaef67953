"""The validated options of a dashboard, and the addresses under which it answers."""

import logging
import re
import ssl
from dataclasses import dataclass, field
from pathlib import Path

from dfs.cluster.address import ANY_HOST, is_local
from dfs.errors import ConfigError
from dfs.system import inputs
from dfs.system.network.listen_options import AUTHORITY, listen_address, load_tls
from dfs.system.usertext import read_text, trim
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

MIN_TOKEN = 16  # characters of the bearer token
_DEFAULT_PORTS = {"http": "80", "https": "443"}
_WILDCARDS = (ANY_HOST, "0.0.0.0", "[::]")  # noqa: S104 - recognized, not chosen


def _is_loopback(host: str) -> bool:
    return is_local(f"tcp://{host}:0")


def parse_origin(url: str) -> str:
    """A dashboard's URL as browsers send it in `Origin`. Raises `ConfigError`."""
    scheme, _, authority = url.lower().removesuffix("/").partition("://")
    found = AUTHORITY.fullmatch(authority)
    if scheme not in _DEFAULT_PORTS or not found:
        raise ConfigError(f"--url {url!r} is not usable: write https://HOST[:PORT], without a path")
    if scheme == "http" and not _is_loopback(found["host"]):
        raise ConfigError(f"--url {url} would send logins and files unencrypted: use https")
    return f"{scheme}://{found['host'] if found['port'] == _DEFAULT_PORTS[scheme] else authority}"


def login_link(url: str, token: bytes) -> str:
    """The link for a ticket. The token is in the fragment, which no proxy or link preview sees."""
    return f"{url}/login#{token.hex()}"


@dataclass(frozen=True, slots=True)
class DashboardSettings:
    """Where and how a dashboard listens."""

    host: str  # an IPv6 address is in brackets
    port: int
    public_url: str = ""  # "" if browsers connect to `host` and `port`
    tls: ssl.SSLContext | None = None
    metrics_token: str = field(default="", repr=False)  # "" switches /metrics and /sd off
    token_file: TokenFile | None = None

    @classmethod
    def from_options(
        cls,
        listen: str,
        url: str = "",
        certificate: Path | None = None,
        key: Path | None = None,
        token_file: Path | None = None,
        *,
        behind_proxy: bool = False,
    ) -> DashboardSettings:
        """Validate the options and read their files. Raises `ConfigError` or `OSError`."""
        host, port = listen_address(listen)
        url = url and parse_origin(url)
        if not (_is_loopback(host) or certificate or behind_proxy):
            raise ConfigError(
                f"--listen {listen} would send logins and files over the network unencrypted: add"
                " --tls-cert, or --behind-proxy if a reverse proxy terminates TLS"
            )
        if not url and (behind_proxy or host in _WILDCARDS):
            raise ConfigError("the address that browsers use is unknown: add --url https://HOST")
        if url and not behind_proxy and url.startswith("https:") != bool(certificate):
            raise ConfigError(
                f"the dashboard would not answer at {url}: use https with --tls-cert or"
                " --behind-proxy, and http without them"
            )
        tls = load_tls(certificate, key)
        file = TokenFile(token_file) if token_file else None
        return cls(host, port, url, tls, file.token() if file else "", file)

    def current_token(self) -> str:
        """Return the metrics token, whose file may have been replaced."""
        return self.token_file.token() if self.token_file else self.metrics_token

    @property
    def url(self) -> str:
        """The origin that browsers use."""
        scheme = "https" if self.tls else "http"
        return self.public_url or parse_origin(f"{scheme}://{self.host}:{self.port}")

    @property
    def secure(self) -> bool:
        """Whether browsers use HTTPS."""
        return self.url.startswith("https:")

    def accepts_host(self, header: str) -> bool:
        """Whether a `Host` header names this dashboard. Any port does, for SSH tunnels."""
        found = AUTHORITY.fullmatch(header.lower())
        own = re.sub("^https?://|:[0-9]+$", "", self.url)
        return found is not None and (found["host"] == own or _is_loopback(found["host"]))


class TokenFile:
    """A file with a bearer token, which kubelet or an operator may replace."""

    def __init__(self, path: Path) -> None:
        """Raises `ConfigError` or `OSError`."""
        self._path = path
        self._token = _read_token(path)

    def token(self) -> str:
        """Return the last token that the file has had, or "" while it is damaged."""
        try:
            if pathcheck.is_file(self._path):  # A pipe can be read only once.
                self._token = _read_token(self._path)
        except (ConfigError, OSError) as e:
            if self._token:
                log.warning("the metrics are not served: %s", e)
            self._token = ""
        return self._token


def _read_token(file: Path) -> str:
    token = trim(read_text(file, inputs.SETTING))
    if len(token) < MIN_TOKEN or not re.fullmatch("[!-~]+", token):
        raise ConfigError(
            f"{file} must contain one token of at least {MIN_TOKEN} ASCII characters without"
            " spaces: create one with `head -c 24 /dev/urandom | base64`"
        )
    return token
