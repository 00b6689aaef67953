"""Holder: asks for the volume's delegation, keeps it while it lasts, and gives it back.

What is done under the delegation is in `WriteLease`; here is what the homes are asked about it, and
what they say.  Every confirmed answer tells who has it and whether somebody else wants it, and
renews the lease of its holder.  The task of `Committer` asks and gives back, between two of its
requests.
"""

import logging
from functools import partial

import trio

from dfs.client.session.freshness import FRESH_SECONDS
from dfs.client.session.leader_locality import LeaderLocality
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.client.session.write_lease import LEASE_SECONDS
from dfs.errors import DfsError, Fenced

log = logging.getLogger(__name__)

ASK_AGAIN = 1.0  # seconds after a recall
ASK_AFTER = 3  # round trips after which the delegation is asked for

NO_LEASE = (0, 0, False)  # holds the delegation: what an answer says that does not tell


class LeaseHolder:
    """A client that holds its volume's delegation, or would like to.

    `round_trips` counts the transactions and looks since we asked last that had to wait for the
    home: the delegation would spare them.  `stray` is the epoch of a delegation that was granted in
    an answer that never came, 0 if there is none.
    """

    def __init__(self, standing: SessionState, *, delegate: bool) -> None:
        """`delegate`: whether to ask for the delegation at all."""
        self.round_trips = 0
        self.stray = 0
        self.work = trio.lowlevel.ParkingLot()  # of the task that commits, asks and gives back
        self._standing = standing
        self._delegation = standing.lease
        self._delegate = delegate
        self._ask_at = 0.0
        self._near = LeaderLocality(standing.cluster, standing.volume, standing.router)
        standing.on_opened.append(self._opened)

    def _opened(self) -> None:
        self.round_trips = self.stray = 0
        self._ask_at = 0.0

    # ------------------------------------------------------------------ confirmed answers

    def heard(self, asked_at: float, owner: int | None, state: tuple[int, int, bool]) -> None:
        """Note a confirmed answer to a question asked at `asked_at`.

        `state`: the delegation's epoch, the session that has it, and whether another one wants it;
        if it is not ours, whether the home wants to know our locks.
        """
        standing = self._standing
        standing.router.note_leader(owner)
        if standing.over:
            return
        renewed = self._hear(*state)
        if not standing.over and (renewed or not self._delegation.held):
            standing.freshness.confirm(asked_at)
            if renewed:
                self._near.look()

    def _hear(self, epoch: int, holder: int, wanted: bool) -> bool:
        """Note what an answer says of the delegation; whether it renews our lease."""
        standing, held = self._standing, self._delegation
        ours = holder == standing.sid
        if wanted and not ours:
            for asked in standing.on_asked:
                asked()
        if not held.held:
            if ours and wanted and not self.stray:  # the answer that granted it was lost
                self.stray = epoch
                self.work.unpark_all()
            return False
        if epoch < held.epoch or (held.recalled and not held.batches):
            return False  # older than the grant; or we have given it back, or are about to
        if epoch > held.epoch or not ours:
            standing.lose("its write lease was revoked")
            return False
        if wanted and not held.wanted:
            held.wanted = True
            recall = partial(self._recall, epoch)
            if standing.parting is None:
                recall()
            else:
                standing.parting(recall)
        return True

    def _recall(self, epoch: int) -> None:
        """Begin nothing new under the delegation of an epoch, and give it back."""
        if epoch == self._delegation.epoch and self._delegation.recall():
            log.info("volume %s: the leader recalled the write lease", self._standing.volume.hex())
            self.work.unpark_all()

    async def refresh(self) -> None:
        """Wait until the view holds everything that was committed before this call."""
        standing = self._standing
        if self._delegation.sole and standing.freshness.now:
            return
        self.round_trips += 1
        if self.wants():
            self.work.unpark_all()
        await standing.freshness.look().wait()

    # ------------------------------------------------------------------ asking and giving back

    def wants(self) -> bool:
        """Whether to ask for the delegation now."""
        return (
            self._delegate
            and self._standing.mode == "rw"
            and self.round_trips >= ASK_AFTER
            and self._standing.clock.monotonic() >= self._ask_at
        )

    async def inherit(self, give_up: float) -> None:
        """Wait until we know to have the delegation, which is ours; at most until `give_up`."""
        held, clock = self._delegation, self._standing.clock
        while not held.held and (left := give_up - clock.monotonic()) > 0:
            self.round_trips = ASK_AFTER
            self.work.unpark_all()
            with trio.move_on_after(min(left, ASK_AGAIN)):
                await held.wait_change()

    async def ask(self) -> None:
        """Ask for it once; it is ours afterwards, or to be asked for again later."""
        standing = self._standing
        self.round_trips = 0
        generation, asked_at = standing.generation, standing.clock.monotonic()
        try:
            epoch, seq, wait, owner = await standing.router.ask(
                "vol.delegate", (standing.volume, standing.sid), timeout=ATTEMPT_TIMEOUT
            )
            if generation != standing.generation or standing.over:
                return
            if not epoch:
                self._ask_at = standing.clock.monotonic() + wait
                return
            while standing.view.seq < seq and generation == standing.generation:
                await self.refresh()
        except Fenced as e:
            standing.lose(str(e), generation)
            return
        except DfsError as e:
            # Should it have been granted all the same, asking again says so, or the home revokes.
            log.debug("write lease of volume %s: %s", standing.volume.hex(), e)
            self._ask_at = standing.clock.monotonic() + ATTEMPT_TIMEOUT
            return
        if generation == standing.generation and not standing.over:
            self.stray = 0
            self._delegation.grant(epoch)
            self._lease(asked_at, owner)
            log.info("volume %s: acquired the write lease, epoch %d", standing.volume.hex(), epoch)

    def _lease(self, asked_at: float, owner: int | None) -> None:
        """The lease begins with the question, as every renewal does."""
        self._standing.router.note_leader(owner)
        self._standing.freshness.limit = LEASE_SECONDS
        self._standing.freshness.confirm(asked_at)
        self._near.look()

    async def give_back(self, epoch: int) -> None:
        """Return the delegation of an epoch; repeated until a home has answered."""
        standing, generation = self._standing, self._standing.generation
        self._delegation.returning = self._delegation.held
        standing.freshness.limit = FRESH_SECONDS
        attempt = 0
        while generation == standing.generation and not standing.over:
            try:
                await standing.router.ask(
                    "vol.return", (standing.volume, standing.sid, epoch), timeout=ATTEMPT_TIMEOUT
                )
            except Fenced as e:
                standing.lose(str(e), generation)
                return
            except DfsError as e:
                log.debug("returning the write lease of volume %s: %s", standing.volume.hex(), e)
                attempt += 1
                await standing.router.back_off(attempt)
            else:
                break
        if generation == standing.generation and not standing.over:
            # Others may have changed something already.
            standing.freshness.lose()
            standing.freshness.look()
            self._ask_at = standing.clock.monotonic() + ASK_AGAIN
            self.stray = 0
            self._delegation.end()
            log.info("volume %s: returned the write lease", standing.volume.hex())
