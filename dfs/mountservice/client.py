"""Asking the mount service of this machine, from trio: what a CSI driver does.

    service = MountService("/run/dfs/mounts.sock")
    await service.attach(Mount("photos", "/mnt/photos"), wait=30)
    for mount in await service.mounts():
        print(mount.target, mount.problem or "answers")
    await service.detach("/mnt/photos")

Nothing is kept here: any number of processes may ask, one after the other or at once.
"""

from pathlib import Path
from typing import Any

import trio

from dfs.errors import DeadlineExceeded, RemoteProtocolError, Unreachable, from_wire
from dfs.mountservice.http_client import request_json
from dfs.mountservice.mount import MountRequest, MountStatus

__all__ = ["SOCKET", "MountRequest", "MountService", "MountStatus"]

SOCKET = "/run/dfs/mounts.sock"
WAIT = 30.0  # seconds: a machine that died keeps others out for 15
GRACE = 5.0  # seconds that the service has to say that the time is up


class MountService:
    """The service behind a socket.

    All methods raise `Unreachable` if it does not run, and else what went wrong as the `DfsError`
    that it is: `VolumeNotFound`, `InUse`, `Forbidden`, `NoQuorum`, `ConfigError` ...
    """

    def __init__(self, socket: str | Path = SOCKET) -> None:
        """Connects to nobody yet."""
        self._socket = Path(socket)

    async def attach(self, mount: MountRequest, *, wait: float = WAIT) -> None:
        """Have a volume mounted; returns once the mount answers.

        The same again returns as soon as it answers, and brings it back if it died.  Somebody who
        has the volume for himself, or died with it, is waited for.  Raises `AlreadyExists` if
        another mount is at the target, and `DeadlineExceeded` after `wait` seconds; after any error
        nothing is mounted there that was not before.
        """
        await self._ask("POST", "/attach", {**mount.to_json(), "wait": wait}, wait)

    async def detach(self, target: str, *, wait: float = 60.0) -> None:
        """End a mount; returns once everything that was written there is in the cluster.

        Nothing is said if there is none.  Raises `InUse` with whoever uses it.
        """
        await self._ask("POST", "/detach", {"target": target, "wait": wait}, wait)

    async def mounts(self) -> list[MountStatus]:
        """All mounts of the service, by target; does not wait for any of them."""
        return [
            MountStatus.from_json(one) for one in await self._ask("GET", "/mounts", None, GRACE)
        ]

    async def _ask(self, method: str, path: str, value: Any, wait: float) -> Any:
        answer: Any = None
        with trio.move_on_after(wait + GRACE) as scope:
            try:
                status, answer = await request_json(self._socket, method, path, value)
            except Unreachable as e:
                raise Unreachable(f"the mount service is not running: {e}") from e
        if scope.cancelled_caught:
            raise DeadlineExceeded(f"the mount service has not answered in {wait + GRACE:g} s")
        if status == 200:
            return answer
        try:
            error = from_wire(answer["code"], answer["error"], tuple(answer["details"]))
        except (KeyError, TypeError):
            raise RemoteProtocolError(f"{path} was answered with status {status}") from None
        raise error
