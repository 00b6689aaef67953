"""The listening sockets of a server that has the flag `--listen`."""

import trio

from dfs.errors import ConfigError


async def listen(
    server: str, host: str, port: int, alternative: str = ""
) -> list[trio.SocketListener]:
    """Open the sockets. Raises `ConfigError`, which names `server` and suggests `alternative`."""
    try:
        return await trio.open_tcp_listeners(port, host=host.strip("[]"))
    except OSError as e:
        raise ConfigError(
            f"{server} cannot listen on {host}:{port} ({e.strerror}): choose another address with"
            f" --listen{alternative and ', or '}{alternative}"
        ) from e
