"""The trio client of the mount service, as used by the CSI driver.

    service = MountService("/run/dfs/mounts.sock")
    await service.attach(MountRequest("photos", "/mnt/photos"), wait=30)
    for mount in await service.mounts():
        print(mount.target, mount.problem or "healthy")
    await service.detach("/mnt/photos")

The client has no state, so any number of processes may use the service concurrently.
"""

from pathlib import Path
from typing import Any

import trio

from dfs.errors import DeadlineExceeded, RemoteProtocolError, Unreachable, from_wire
from dfs.mountservice.http_client import request_json
from dfs.mountservice.messages import (
    AttachCopyBody,
    CapacityBody,
    FailureBody,
    MountStatusBody,
    RegroupBody,
    RenewBody,
    TargetBody,
)
from dfs.mountservice.mount import MountRequest, MountStatus

__all__ = ["SOCKET", "MountRequest", "MountService", "MountStatus"]

SOCKET = "/run/dfs/mounts.sock"
WAIT = 30.0  # seconds; the session of a dead machine blocks others for 15
GRACE = 5.0  # additional seconds for the service to report a timeout


class MountService:
    """A client of the mount service that listens at one socket.

    All methods raise `Unreachable` if the service is not running.  They raise the service's other
    errors with their own classes, such as `VolumeNotFound`, `InUse` or `NoQuorum`.
    """

    def __init__(self, socket: str | Path = SOCKET) -> None:
        """Each request opens its own connection."""
        self._socket = Path(socket)

    async def attach(self, mount: MountRequest, *, wait: float = WAIT) -> None:
        """Mount a volume, and return when the mount responds.

        Repeating a request is safe, and replaces a mount that has died or is fenced.  It raises
        `Forbidden` while containers still have a mount that is evicted.  The service
        waits for an exclusive session elsewhere to end or expire.  Raises `AlreadyExists` if the
        target has a different mount, and `DeadlineExceeded` after `wait` seconds.  A failed request
        leaves no new mount behind.
        """
        await self._ask("POST", "/attach", {**mount.to_json(), "wait": wait}, wait)

    async def attach_copy(
        self, source: str, target: str, group: int | None, *, wait: float = WAIT
    ) -> None:
        """Like `attach`, with the volume, options and secrets of the mount at `source`.

        The new mount shows `group`, and is independent of the source from then on.  Raises
        `NotFound` if `source` has no mount, and `InUse` if that mount is exclusive.
        """
        request: AttachCopyBody = {"source": source, "target": target, "group": group, "wait": wait}
        await self._ask("POST", "/attach-copy", request, wait)

    async def reattach(self, target: str, *, wait: float = WAIT) -> None:
        """Repeat the `attach` of a target, with its stored secrets.  Raises `NotFound`."""
        await self._ask("POST", "/reattach", TargetBody(target=target, wait=wait), wait)

    async def renew(self, target: str, credential: bytes, key: bytes = b"") -> None:
        """Replace a mount's own credential, and the key for its next start.  Raises `NotFound`.

        An empty value changes nothing.
        """
        request: RenewBody = {
            "target": target,
            "credential": credential.decode("latin-1"),
            "key": key.decode("latin-1"),
        }
        await self._ask("POST", "/renew", request, GRACE)

    async def regroup(self, target: str, group: int | None, *, wait: float = WAIT) -> None:
        """Replace a mount that no container uses by one that shows `group`.

        Raises `NotFound`, and `InUse` if the mount is busy.
        """
        request = RegroupBody(target=target, group=group, wait=wait)
        await self._ask("POST", "/regroup", request, wait)

    async def detach(self, target: str, *, wait: float = 60.0) -> None:
        """Unmount a target, and return when all its writes are committed.

        Does nothing if the target has no mount.  Raises `InUse`, which names the mount's users.
        """
        await self._ask("POST", "/detach", TargetBody(target=target, wait=wait), wait)

    async def mounts(self) -> list[MountStatus]:
        """List the service's mounts, sorted by target, without waiting for any of them."""
        found: list[MountStatusBody] = await self._ask("GET", "/mounts", None, GRACE)
        return [MountStatus.from_json(one) for one in found]

    async def max_volumes(self) -> int:
        """Return how many mounts fit into the service's memory limit."""
        capacity: CapacityBody = await self._ask("GET", "/capacity", None, GRACE)
        return int(capacity["max_volumes"])

    async def _ask(self, method: str, path: str, value: object, wait: float) -> Any:
        with trio.move_on_after(wait + GRACE) as scope:
            try:
                status, answer = await request_json(self._socket, method, path, value)
            except Unreachable as e:
                raise Unreachable(f"the mount service is not running: {e}") from e
        if scope.cancelled_caught:
            raise DeadlineExceeded(f"the mount service has not answered in {wait + GRACE:g} s")
        if status == 200:
            return answer
        failure: FailureBody = answer
        try:
            error = from_wire(failure["code"], failure["error"], tuple(failure["details"]))
        except KeyError, TypeError:
            raise RemoteProtocolError(f"{path} was answered with status {status}") from None
        raise error
