"""Streams a file to a browser, always as an attachment and with bounded memory."""

import errno
import logging
from dataclasses import dataclass
from urllib.parse import quote

import trio
from starlette.types import Receive, Scope, Send

from dfs.base.formatting import printable
from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import Attr
from dfs.dashboard.files import BrowsedVolume, no_such_volume
from dfs.dashboard.visit import PageVisit
from dfs.errors import DfsError, FsError, InvalidArgument

log = logging.getLogger(__name__)

BLOCK = 1 << 20  # bytes


@dataclass(slots=True)
class FileDownload:
    """An ASGI response that keeps the volume open while it sends a file.

    An error before the first block is raised, and becomes an error page. A later error ends the
    response short of its `Content-Length`, so that the browser reports a failed download.
    """

    visit: PageVisit
    volume: BrowsedVolume
    path: bytes
    started: bool = False
    disconnected: bool = False

    async def __call__(self, _scope: Scope, receive: Receive, send: Send) -> None:
        """Send the file."""
        error: DfsError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._notice_disconnect, receive)
            try:
                await self._open_and_send(send)
            except DfsError as e:
                error = e  # raised without an exception group
            nursery.cancel_scope.cancel()
        if error is None:
            return
        if not self.started:
            raise error
        location = printable(self.volume.location(self.path))
        log.warning("the download of %s has failed: %s", location, error)

    async def _notice_disconnect(self, receive: Receive) -> None:
        while not self.disconnected:
            self.disconnected = (await receive())["type"] == "http.disconnect"

    async def _open_and_send(self, send: Send) -> None:
        async with self.volume.open() as fs:
            await self.volume.refuse_encrypted(fs, "get")
            attr = await self.volume.stat(fs, self.path)
            if not attr.is_file:
                raise InvalidArgument(
                    f"the path {self.volume.location(self.path)} is not a regular file:"
                    " `dfs get -r` copies directories"
                )
            handle = await fs.open(attr.ino)
            try:
                with self.visit.budget.including(fs):
                    await self._send(fs, handle, await fs.getattr(attr.ino), send)
            finally:
                await fs.release(handle)

    async def _send(self, fs: FileSystem, handle: int, attr: Attr, send: Send) -> None:
        for offset in range(0, attr.size or 1, BLOCK):
            length = min(BLOCK, attr.size - offset)
            data = bytes(await fs.read(handle, offset, length))
            if len(data) < length:
                raise FsError("the file was truncated during the download", errno.EIO)
            if self.disconnected:
                return
            self._check_rights()
            if not self.started:
                self.started = True
                headers = self._headers(attr.size)
                await send({"type": "http.response.start", "status": 200, "headers": headers})
            more = offset + length < attr.size
            await send({"type": "http.response.body", "body": data, "more_body": more})

    def _check_rights(self) -> None:
        """A revocation also ends a download that is in progress."""
        if not self.visit.user().may_read(self.volume.info.volume_id):
            raise no_such_volume(self.volume.info.name)

    def _headers(self, size: int) -> list[tuple[bytes, bytes]]:
        name = quote(self.path.rpartition(b"/")[2].decode(errors="replace"), safe="")
        return [
            (b"content-type", b"application/octet-stream"),
            (b"content-disposition", f"attachment; filename*=UTF-8''{name}".encode()),
            (b"content-length", b"%d" % size),
        ]
