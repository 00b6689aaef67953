"""Mutants of the client that each break one rule of the write lease."""

import contextlib
import math
from collections.abc import Callable, Iterator
from typing import Any

import trio

from dfs.client.data.writing.write_errors import WriteErrors
from dfs.client.reintegration.crash import ClientCrashes
from dfs.client.session.commit.committer import Committer
from dfs.client.session.commit.write_lease import LeaseBatch, WriteLease
from dfs.client.session.leases.lease_holder import LeaseHolder
from dfs.volume.view import LOCAL, View

HOLDERS = {
    "newest_first": "batches are sent out of order",
    "early_sync": "fsync does not wait until the changes are durable",
    "past_lease": "a holder serves although its lease is over",
    "returned_first": "a recalled delegation is returned before pending changes were sent",
    "old_lease": "a lease counts from the answer, not from the question",
    "view_kept": "the view keeps changes that were lost with the session",
    "data_kept": "data written before a loss is committed afterwards",
    "late_values": "a batch takes values of operations after it",
}
SEEDED = ("newest_first", "early_sync")  # the mutants that runs of whole clusters detect

Patch = tuple[Any, str, Callable[..., Any]]


def _newest_first() -> list[Patch]:
    def first(self: WriteLease, view: View) -> LeaseBatch:
        self._close(view)
        return self.batches[-1]

    return [(WriteLease, "close_oldest", first)]


def _early_sync() -> list[Patch]:
    async def sync(_: Committer) -> None:
        await trio.lowlevel.checkpoint()

    return [(Committer, "sync", sync)]


def _past_lease() -> list[Patch]:
    def renew(self: LeaseHolder, asked_at: float) -> None:
        real(self, asked_at)
        self._own_leases.renew(math.inf)

    real = LeaseHolder._renew
    return [(LeaseHolder, "_renew", renew)]


def _returned_first() -> list[Patch]:
    async def linger(self: Committer) -> None:
        if self._stopped_volume_lease:
            await self._holder.give_back(self._pending.epoch)
        await real(self)

    real = Committer._linger
    return [(Committer, "_linger", linger)]


def _old_lease() -> list[Patch]:
    def renew(self: LeaseHolder, _asked_at: float) -> None:
        real(self, self._state.clock.monotonic())

    real = LeaseHolder._renew
    return [(LeaseHolder, "_renew", renew)]


def _view_kept() -> list[Patch]:
    def reset(self: View, root: bytes, seq: int) -> None:
        ahead = self._overlay.items if hasattr(self, "_overlay") else {}
        real(self, root, seq)
        for key, (at, value) in ahead.items():
            if at >= LOCAL:
                self._overlay.put(key, value)

    real = View.reset
    return [(View, "reset", reset)]


def _data_kept() -> list[Patch]:
    def record_loss(self: WriteErrors, drop_dirty: bool, inos: set[int]) -> None:
        real(self, False, inos)

    real = WriteErrors.record_loss
    return [
        (WriteErrors, "record_loss", record_loss),
        (ClientCrashes, "stop_programs", lambda _: {}),
    ]


def _late_values() -> list[Patch]:
    def first(self: WriteLease, view: View) -> LeaseBatch:
        batch = real(self, view)
        batch.close(view)
        return batch

    real = WriteLease.close_oldest
    return [(WriteLease, "close_oldest", first)]


_MUTANTS: dict[str, Callable[[], list[Patch]]] = {
    "newest_first": _newest_first,
    "early_sync": _early_sync,
    "past_lease": _past_lease,
    "returned_first": _returned_first,
    "old_lease": _old_lease,
    "view_kept": _view_kept,
    "data_kept": _data_kept,
    "late_values": _late_values,
}


@contextlib.contextmanager
def broken(mutant: str | None) -> Iterator[None]:
    """Apply the mutant inside the block; do nothing if this module does not define it."""
    patches = _MUTANTS[mutant]() if mutant in _MUTANTS else []
    kept = [(owner, name, getattr(owner, name)) for owner, name, _ in patches]
    for owner, name, function in patches:
        setattr(owner, name, function)
    try:
        yield
    finally:
        for owner, name, function in kept:
            setattr(owner, name, function)
