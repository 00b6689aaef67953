"""The listening sockets of the HTTP servers."""

import trio

from dfs.cluster.address import ANY_HOST
from dfs.errors import ConfigError


async def open_listeners(host: str, port: int) -> list[trio.SocketListener]:
    """Open a socket for each address of the host. Raises `OSError`."""
    return await trio.open_tcp_listeners(port, host=None if host == ANY_HOST else host.strip("[]"))


async def listen(
    server: str, host: str, port: int, alternative: str = ""
) -> list[trio.SocketListener]:
    """Open the sockets. Raises `ConfigError`, which names `server` and suggests `alternative`."""
    try:
        return await open_listeners(host, port)
    except OSError as e:
        raise ConfigError(
            f"{server} cannot listen on {host}:{port} ({e.strerror}): choose another address with"
            f" --listen{alternative and ', or '}{alternative}"
        ) from e
