"""The options `--listen`, `--tls-cert` and `--tls-key` of the dashboard and the gateways."""

import contextlib
import datetime as dt
import logging
import os
import re
import ssl
from pathlib import Path

from dfs.errors import ConfigError
from dfs.system import inputs, linux

log = logging.getLogger(__name__)

AUTHORITY = re.compile(r"(?P<host>[a-z0-9._-]+|\[[0-9a-f:.]+\])(?::(?P<port>[0-9]{1,5}))?")
_ALL_ADDRESSES = re.compile(r"(?P<host>\*):(?P<port>[0-9]{1,5})")


def listen_address(listen: str) -> tuple[str, int]:
    """Parse `[HOST:]PORT`. An IPv6 address keeps its brackets. Raises `ConfigError`."""
    address = listen.lower() if ":" in listen else f"127.0.0.1:{listen}"
    found = AUTHORITY.fullmatch(address) or _ALL_ADDRESSES.fullmatch(address)
    if not found or not found["port"] or int(found["port"]) > 65535:
        raise ConfigError(f"--listen {listen!r} is not an address: write PORT or HOST:PORT")
    return found["host"], int(found["port"])


def load_tls(certificate: Path | None, key: Path | None) -> ssl.SSLContext | None:
    """The TLS context of a server, or None without a certificate. Raises `ConfigError`.

    When the files are replaced, new connections get the new certificate.
    """
    if certificate is None:
        if key is not None:
            raise ConfigError("--tls-key needs its certificate: add --tls-cert")
        return None
    seen = reported = _version(certificate), _version(key or certificate)
    newest = _load_context(certificate, key)

    def use_newest(
        connection: ssl.SSLSocket | ssl.SSLObject, _name: object, _first: object
    ) -> None:
        nonlocal seen, reported, newest
        if (now := (_version(certificate), _version(key or certificate))) != seen:
            try:
                newest, seen = _load_context(certificate, key), now
            except ConfigError as e:  # for example, only one of the two files is new yet
                if now != reported:
                    log.warning("continuing with the previous certificate: %s", e)
                reported = now
        connection.context = newest

    newest.sni_callback = use_newest  # OpenSSL also calls it for clients that send no name
    return newest


def _version(path: Path) -> tuple[int, ...]:
    """A value that changes with a file's content or permissions; empty if the file is missing."""
    try:
        found = path.stat()
    except OSError:
        return ()
    return found.st_ino, found.st_ctime_ns, found.st_size


def _bounded_copy(path: Path, stack: contextlib.ExitStack) -> str:
    """The path of a copy in memory. OpenSSL takes only paths, and would read without a limit."""
    memory = stack.enter_context(os.fdopen(linux.memfd_create("tls"), "wb"))
    memory.write(inputs.read_file(path, inputs.PEM_FILE))
    memory.flush()
    return f"/proc/self/fd/{memory.fileno()}"


def _load_context(certificate: Path, key: Path | None) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        with contextlib.ExitStack() as stack:
            chain = _bounded_copy(certificate, stack)
            private = None if key is None else _bounded_copy(key, stack)
            context.load_cert_chain(chain, private, password="")  # never prompt
            _warn_unless_valid(certificate, Path(chain).read_bytes())
    except OSError as e:
        raise ConfigError(
            f"the certificate {certificate} cannot be used with the key in {key or certificate}"
            f" ({e}): give a PEM certificate and its unencrypted private key"
        ) from e
    return context


def _warn_unless_valid(certificate: Path, chain: bytes) -> None:
    """OpenSSL serves a certificate outside its dates, and only the clients refuse it."""
    from cryptography import x509  # slow to import

    try:
        found = x509.load_pem_x509_certificates(chain)
    except ValueError as e:
        log.warning("the dates of the certificate %s cannot be checked: %s", certificate, e)
        return
    now = dt.datetime.now(dt.UTC)
    for each in found:
        if now > each.not_valid_after_utc:
            cause = f"expired on {each.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
        elif now < each.not_valid_before_utc:
            cause = f"is not valid before {each.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        else:
            continue
        log.warning(
            "the certificate of %r in %s %s, so clients may refuse it: replace the file, which"
            " needs no restart",
            each.subject.rfc4514_string(),
            certificate,
            cause,
        )
