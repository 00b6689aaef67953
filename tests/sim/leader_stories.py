"""Written schedules for the rare mutants of the scenarios `home` and `delegation`.

A story takes the steps of the scenario's world in a fixed order, so the scenario's checks judge it.
The seed still selects the operations.
"""

from unittest import mock

from dfs.metadata.leader.commit.requests import Checkpoint
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.testing.leader.journal_model import run_op
from dfs.testing.leader.scenario_delegation import LEASE, SECONDS, LeaseWorld
from dfs.testing.leader.scenario_home import LeaderWorld

ROUNDS = 10  # more than any request needs


class ScriptedLeaders(LeaderWorld):
    """A world without random faults, in which replica 0 leads at first."""

    def notices(self, _replica):
        return False

    def turn(self, replica):
        """Take a turn without rare events, such as a checkpoint that the story does not ask for."""
        with mock.patch.object(self.random, "random", return_value=0.5):
            super().turn(replica)

    def settle(self, *, lose_replies=False):
        """Let the leaders work, and deliver all messages in order."""
        for _ in range(ROUNDS):
            mail, self.mail = self.mail, []
            for to, message in mail:
                if to < 0 and not lose_replies:
                    self.client_message(self.clients[~to], message)
                elif to >= 0 and self.replicas[to].core is not None:
                    self.replica_message(self.replicas[to], message)
            for replica in self.replicas:
                self.turn(replica)
            self.accept()

    def open(self, number, *, at=0):
        """Let a client ask replica `at` for a session, and return the client."""
        client = self.clients[number]
        client.guess = at
        self.ask(client, "open", no=client.nonce)
        self.settle()
        return client

    def prepare_write(self, *clients):
        """Give each client a request with the same operation, which changes the file system."""
        op = self.invent(clients[0])
        while not run_op(self.ledger.states[clients[0].seq], op)[3]:
            op = self.invent(clients[0])
        for client in clients:
            self.ids += 1
            client.ops.append([self.ids, op, self.ledger.floor, None])
            self.issue(client)

    def commit(self, client, *, at=0, lose_replies=False):
        """Send or resend a client's request to replica `at`."""
        client.guess = at
        self.ask(client, "commit", **client.request)
        self.settle(lose_replies=lose_replies)

    def checkpoint(self):
        core = self.replicas[0].core
        core.submit(Checkpoint(core.seq, b"r%d" % core.seq, 0))
        self.settle()


class ScriptedLeases(ScriptedLeaders, LeaseWorld):
    """The same with write leases and exact clocks."""

    def __init__(self, seed, mutant):
        super().__init__(seed, mutant)
        self.sluggish, self.rates = False, [1] * len(self.rates)
        for client in self.clients:
            client.stopped = 0

    def wait(self, seconds):
        self.time += round(seconds / SECONDS)
        self.settle()

    def lease(self, client):
        """Wait until the other sessions have timed out, and acquire the lease."""
        self.wait(SESSION_TIMEOUT + 1)
        client.asking = self.time + 1
        client.question = self.ids = self.ids + 1
        self.ask(client, "delegate", no=client.question)
        self.settle()
        assert client.epoch

    def serve_if_leased(self, client):
        """Let a client answer from its own view, if it believes that it may."""
        if client.epoch and not client.recalled and self.clock(client) < client.heard + LEASE:
            self.answer_here(client)


def a_checkpoint_covers_a_conflicting_write(world):
    first, second = world.open(0), world.open(1)
    world.prepare_write(first, second)
    world.commit(first)
    world.checkpoint()
    world.commit(second)


def a_commit_is_resent_to_a_leader_that_starts_from_a_checkpoint(world):
    client = world.open(0)
    world.prepare_write(client)
    world.commit(client, lose_replies=True)
    for _ in range(2):  # A new leader starts from either of the last two checkpoints.
        world.checkpoint()
    world.takeover(world.replicas[1])
    world.commit(client, at=1)


def a_new_session_commits_at_a_deposed_leader(world):
    world.takeover(world.replicas[1])
    client = world.open(0, at=1)
    world.prepare_write(client)
    world.commit(client, at=0)


def a_commit_is_resent_while_another_session_has_the_lease(world):
    holder, other = world.open(0), world.open(1)
    world.prepare_write(other)
    world.commit(other, lose_replies=True)
    world.lease(holder)
    world.commit(other)
    world.serve_if_leased(holder)


def a_recalled_holder_is_silent_until_just_before_its_lease_ends(world):
    holder = world.open(0)
    world.lease(holder)
    world.open(1)
    world.wait(LEASE - 0.5)
    world.serve_if_leased(holder)


def a_revoked_holder_resends_a_commit_to_a_deposed_leader(world):
    holder = world.open(0)
    world.lease(holder)
    while not holder.pending:
        world.answer_here(holder)
    world.flush(holder)
    world.commit(holder, lose_replies=True)
    world.takeover(world.replicas[1])
    world.open(1, at=1)
    world.wait(10 * LEASE)
    assert not world.holder
    world.commit(holder, at=0)
    world.serve_if_leased(holder)


# Mutant, and then its story and a piece of the violation that it must cause.
HOME = {
    "floor_ignored": (a_checkpoint_covers_a_conflicting_write, "not serializable: other effects"),
    "bare_checkpoint": (
        a_commit_is_resent_to_a_leader_that_starts_from_a_checkpoint,
        "a verdict was not final",
    ),
    "fenced_unconfirmed": (a_new_session_commits_at_a_deposed_leader, "a live session was ended"),
}
DELEGATION = {
    "memory_past": (
        a_commit_is_resent_while_another_session_has_the_lease,
        "a view is fresh although another session has the delegation",
    ),
    "hasty_revoke": (
        a_recalled_holder_is_silent_until_just_before_its_lease_ends,
        "a holder served after it had lost the delegation",
    ),
    "resend_beats": (
        a_revoked_holder_resends_a_commit_to_a_deposed_leader,
        "a holder served after it had lost the delegation",
    ),
}
