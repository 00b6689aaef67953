"""The chunks that clients have offered to this server, so that their replicas can pull them.

An offer is only unverified bytes in memory. It promises nothing, and if it is lost, the client
sends the chunk directly. `relay.py` describes the protocol.

An offer ends when all its takers have it. When memory is short, it ends as soon as this server has
stored its own replica, and late takers are served from the disk. A slow taker therefore delays no
other offer, but a slow local disk does, which keeps clients from outrunning it. An offer that
this server is not asked to store also ends early then, so a client that has died delays no others.

The offer of a stripe becomes one offer for each fragment. The stripe's ID covers the parity that
the client has computed, so each home verifies this server's result.
"""

from dataclasses import dataclass
from math import inf
from typing import NamedTuple

import trio

from dfs.base.ids import Scheme, scheme_of, stored_ids
from dfs.chunks import fragments
from dfs.chunks.format import MAX_ENCODED
from dfs.chunks.header import ChunkHeader, FragmentHeader
from dfs.env import Buffer
from dfs.errors import Busy, Corrupt, InvalidArgument

MEMORY = 64 << 20  # bytes of all offers
MIN_CHARGE = 64 << 10  # bytes that the smallest offer counts as
LIFETIME = 15.0  # seconds after which an offer ends, unless this server is storing it
SHORT_LIFETIME = 1.0  # the same while memory is short
EXPIRY_INTERVAL = 0.5  # seconds


class OfferKey(NamedTuple):
    """Names an offer. The client's random ticket keeps two writers of one chunk apart."""

    chunk_id: bytes
    ticket: int


@dataclass(slots=True)
class _HeldOffer:
    data: Buffer
    takers: int  # the servers that do not have it yet, including this one
    idle_since: float  # infinite while this server is storing it
    is_spare: bool = False  # this server no longer needs it

    @property
    def charge(self) -> int:
        return max(len(self.data), MIN_CHARGE)

    @property
    def may_end_early(self) -> bool:
        return self.is_spare or self.idle_since + SHORT_LIFETIME <= trio.current_time()


class OfferTable:
    """The offers of one chunkserver, within a memory limit."""

    def __init__(self) -> None:
        self.bytes = 0
        self._offers: dict[OfferKey, _HeldOffer] = {}  # oldest first
        self._added = trio.lowlevel.ParkingLot()
        self._freed = trio.lowlevel.ParkingLot()

    async def run(self) -> None:
        """End the offers of clients and takers that have disappeared, until cancelled."""
        while True:
            if not self._offers:
                await self._added.park()
            await trio.sleep(EXPIRY_INTERVAL)
            oldest = trio.current_time() - LIFETIME
            for key in [key for key, offer in self._offers.items() if offer.idle_since <= oldest]:
                self._remove(key)
            if self._freed:
                self._make_room()

    async def add(self, key: OfferKey, data: Buffer, takers: int) -> None:
        """Wait for memory, and keep the bytes if they have takers. Raises `Busy` or `Corrupt`."""
        if len(data) > MAX_ENCODED:
            raise InvalidArgument(f"an offer of {len(data)} bytes is larger than any chunk")
        while not self._make_room():
            with trio.move_on_after(LIFETIME) as silence:
                await self._freed.park()
            if silence.cancelled_caught:
                raise Busy("the disk does not store the offered chunks; use another chunkserver")
        if not takers:
            return
        if scheme := scheme_of(key.chunk_id):
            for fragment_id, fragment in _split(key.chunk_id, scheme, data).items():
                self._keep(OfferKey(fragment_id, key.ticket), fragment, takers=1)
        else:
            self._keep(key, data, takers)

    def _keep(self, key: OfferKey, data: Buffer, takers: int) -> None:
        if key not in self._offers:
            offer = self._offers[key] = _HeldOffer(data, takers, trio.current_time())
            self.bytes += offer.charge
            self._added.unpark_all()

    def take(self, key: OfferKey) -> Buffer | None:
        """Return the bytes for one taker, or None if the offer has ended."""
        offer = self._offers.get(key)
        if offer is None:
            return None
        offer.takers -= 1
        if offer.takers <= 0 and offer.idle_since < inf:
            self._remove(key)
        return offer.data

    def hold(self, key: OfferKey) -> Buffer | None:
        """Return the bytes for this server's own replica. They stay charged until `release`."""
        offer = self._offers.get(key)
        if offer is None or offer.is_spare or offer.idle_since == inf:
            return None
        offer.idle_since = inf
        return offer.data

    def release(self, key: OfferKey) -> None:
        """End a `hold`, after the replica was stored or refused."""
        offer = self._offers[key]
        offer.idle_since = trio.current_time()
        offer.is_spare = True
        self.take(key)
        self._freed.unpark_all()

    def _make_room(self) -> bool:
        while self.bytes >= MEMORY:
            spare = next((key for key, offer in self._offers.items() if offer.may_end_early), None)
            if spare is None:
                return False
            self._remove(spare)
        return True

    def _remove(self, key: OfferKey) -> None:
        self.bytes -= self._offers.pop(key).charge
        self._freed.unpark_all()


def _split(stripe_id: bytes, scheme: Scheme, data: Buffer) -> dict[bytes, bytes]:
    """Return the fragments by ID. A thread would not help, because the coder holds the GIL."""
    header = ChunkHeader.parse(data)
    if not isinstance(header, FragmentHeader) and len(data) == header.size + header.stored_size:
        found_id, parts = fragments.split([data], scheme)
        if found_id == stripe_id:
            return dict(zip(stored_ids(stripe_id), map(b"".join, parts), strict=True))
    raise Corrupt(f"the data of stripe {stripe_id.hex()[:16]} does not match its id")
