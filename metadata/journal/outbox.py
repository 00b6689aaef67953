"""Sends a node's journal messages, so that a slow link carries each long one only once.

The protocol repeats a message until it is answered. If the link needs longer for an entry than the
pause between two copies, the copies would pile up, and delay all later messages without bound.

A long message to another machine therefore travels as a request, whose empty reply is a receipt.
While it moves, its copies are dropped. It may use another connection than the short messages, so
those that build on it wait for the receipt, and only the newest of each kind is kept. Votes and
confirmations never wait. To the protocol, all this is only loss, delay and reordering.
"""

from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import trio

from dfs.env import Buffer, Priority, Rpc, Transfer
from dfs.errors import DfsError, Unreachable
from dfs.metadata.journal.messages import ACCEPT, ANNOUNCE, FILL, PROMISE, Message
from dfs.rpc import calls
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.wire.methods import journal_rpc
from dfs.wire.methods.journal_rpc import JournalMessageRequest

LONG = 16 << 10  # bytes of entries; 2 Mbit/s carry fewer before the first copy is due
LOST_AFTER = 1.0  # seconds of silence, after which a long message holds back no other
RECEIPT_TIMEOUT = 30.0  # seconds of silence
_ORDERED = FILL, PROMISE, ACCEPT, ANNOUNCE  # the kinds that wait, in the order in which they leave


class _Recipient(NamedTuple):
    address: str
    volume: bytes


@dataclass(slots=True)
class _LongMessage:
    message: Message
    transfer: Transfer
    is_new: bool  # whether the recipient has not had these entries before
    sent_at: float  # trio's time
    waiting: dict[int, Message] = field(default_factory=dict)  # by kind

    def is_moving(self) -> bool:
        return self.transfer.progress().silence < LOST_AFTER

    def has_moved(self) -> bool:
        age = trio.current_time() - self.sent_at
        return self.transfer.progress().silence < age

    def makes_redundant(self, later: Message) -> bool:
        if later[0] == FILL:  # The replica asked for it before this message arrived.
            return _seqs(later).start in _seqs(self.message)
        # A replica that needs a FILL cannot use this message, and needs it again afterwards.
        return later == self.message and FILL not in self.waiting


class JournalOutbox:
    """The outgoing messages of all journals of node `number`."""

    def __init__(self, rpc: Rpc, number: int) -> None:
        self._rpc = rpc
        self._number = number
        self._slow_requests = slow_requests_of(rpc)
        self._under_way: dict[_Recipient, _LongMessage] = {}
        # The first entry of the last long message that has arrived, by kind.
        self._delivered: dict[_Recipient, dict[int, int]] = {}

    def send(self, address: str, volume: bytes, message: Message) -> None:
        """Send a message now, later or never."""
        request = JournalMessageRequest(volume, from_node=self._number, message=message)
        if self._slow_requests.are_possible and message[0] in _ORDERED:
            self._send_in_order(_Recipient(address, volume), request)
        else:
            calls.notify(self._rpc, address, journal_rpc.MESSAGE, request)

    def is_sending(self, address: str, volume: bytes) -> bool:
        """Whether new entries are moving to a replica.

        Copies do not count, because a replica with a hung or full disk gets them without end.
        Nor does a message that was merely sent, because a cut link gets a new one each second.
        """
        ahead = self._under_way.get(_Recipient(address, volume))
        return ahead is not None and ahead.is_new and ahead.has_moved() and ahead.is_moving()

    def forget(self, volume: bytes) -> None:
        """Discard the state of a deleted volume."""
        self._delivered = {to: seqs for to, seqs in self._delivered.items() if to.volume != volume}

    def _send_in_order(self, to: _Recipient, request: JournalMessageRequest) -> None:
        message = request.message
        if (ahead := self._under_way.get(to)) is not None:
            if ahead.is_moving():
                if not ahead.makes_redundant(message):
                    ahead.waiting[message[0]] = message
                return
            self._under_way.pop(to).transfer.cancel()
        if _entry_bytes(message) < LONG:
            calls.notify(self._rpc, to.address, journal_rpc.MESSAGE, request)
            return
        try:
            transfer = calls.call_with_callback(
                self._rpc,
                to.address,
                journal_rpc.MESSAGE,
                request,
                timeout=RECEIPT_TIMEOUT,
                on_reply=partial(self._answered, to),
                priority=Priority.HIGH,
            )
        except Unreachable:  # Our own endpoint is closing, and loses its casts too.
            return
        is_new = self._delivered.get(to, {}).get(message[0]) != _seqs(message).start
        self._under_way[to] = _LongMessage(message, transfer, is_new, trio.current_time())

    def _answered(self, to: _Recipient, receipt: tuple[tuple[()], Buffer] | DfsError) -> None:
        if (ended := self._under_way.pop(to, None)) is None:  # The `Rpc` could not cancel it.
            return
        if ended.is_new and not isinstance(receipt, DfsError):
            delivered = self._delivered.setdefault(to, {})
            delivered.pop(ACCEPT, None)  # After a FILL, the replica needs that message again.
            delivered[ended.message[0]] = _seqs(ended.message).start
        for kind in _ORDERED:
            if kind in ended.waiting:
                self.send(to.address, to.volume, ended.waiting[kind])


def _entry_bytes(message: Message) -> int:
    if message[0] == ACCEPT:
        _, _, _, _, payload = message
        return len(payload)
    if message[0] == FILL:
        _, _, _, _, payloads, _ = message
        return sum(map(len, payloads))
    if message[0] == PROMISE:
        _, _, _, pending = message
        if pending is not None:
            _, payload = pending
            return len(payload)
    return 0


def _seqs(message: Message) -> range:
    """The entries that a message brings to a replica's log."""
    if message[0] == ACCEPT:
        _, _, seq, _, _ = message
        return range(seq, seq + 1)
    if message[0] == FILL:
        _, _, first, _, payloads, _ = message
        return range(first, first + len(payloads))
    return range(0)
