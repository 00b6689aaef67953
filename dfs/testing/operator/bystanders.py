"""Keys and a running program, which must work again after the troubles without any help.

O9 and O10 are invariants of `scenario_operator.py`.
"""

import trio

from dfs.client.kv import KV
from dfs.client.volume import Volume
from dfs.errors import DfsError
from dfs.testing.operator.machines import MachineRoom
from dfs.testing.operator.user_data import UserData

RECOVERY = 120.0  # seconds in which everything must work again
PAUSE = 5.0  # seconds between the attempts of a user
KEYS = [b"key%d" % number for number in range(24)]
VOLUME = "replicated"
CLIENT = "service"  # the program's endpoint
STATUS = "/status"


class Bystanders:
    """The program has a hard session, and holds a lock that no other client ever wants."""

    def __init__(self, room: MachineRoom, data: UserData) -> None:
        self._room = room
        self._data = data
        self._may_continue = trio.Event()
        self._finished = trio.Event()
        self._error = "none"  # the program's last one

    async def start(self) -> None:
        store = KV(self._room.connect("keys"))
        for key in KEYS:
            await store.put(key, key)
        await self._room.nursery.start(self._serve)

    async def cut_off_program(self) -> None:
        """Let a reader take the program's lease, and with it the session. It is no rival."""
        self._room.network.partition([[CLIENT], self._room.daemons])
        async with self._data.open(VOLUME, mode="ro") as volume:
            await volume.read_bytes(STATUS)

    async def check(self) -> None:
        """Check O9 and O10 after the last trouble has ended."""
        self._may_continue.set()
        store = KV(self._room.connect("keys"))
        unread = list(KEYS)
        failure = "no answer"
        with trio.move_on_after(RECOVERY):
            while unread:
                try:
                    entry = await store.get(unread[-1])
                except DfsError as e:
                    failure = str(e)
                    await trio.sleep(PAUSE)
                else:
                    assert entry.value == unread.pop(), f"O9: {entry.key!r} has lost its value"
            await self._finished.wait()
        assert not unread, f"O9: {unread[-1]!r} is unreadable: {failure}"
        assert self._finished.is_set(), f"O9: the program is stuck; its last error: {self._error}"

    async def _serve(self, task_status: trio.TaskStatus[None]) -> None:
        session = None
        try:
            async with self._data.open(VOLUME, client=CLIENT, hard=True, delegate=True) as volume:
                session = volume.fs.session
                lock = await volume.open_file("/lock", "wb")
                await lock.lock()
                for _ in range(12):  # Repeated changes earn the client a lease.
                    await volume.write_bytes(STATUS, b"running")
                    await trio.sleep(0.1)
                task_status.started()
                await self._may_continue.wait()
                await self._continue(volume)
                await lock.close()
        finally:  # Closing a fenced volume raises an error, which would hide this violation.
            fence = "" if session is None else session.fence_reason
            assert not fence, f"O10: the program is fenced without a rival: {fence}"
        self._finished.set()

    async def _continue(self, volume: Volume) -> None:
        while not volume.fs.session.fence_reason:
            try:
                await volume.write_bytes(STATUS, b"finished")
            except DfsError as e:
                self._error = str(e)
                await trio.sleep(PAUSE)
            else:
                return
