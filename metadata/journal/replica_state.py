"""The state of one replica: the chosen prefix, at most one accepted entry on top, and a promise.

This is the in-memory copy of the durable state, and it makes no decisions. It emits the records for
its own changes. The acceptor emits those for promises and accepted entries.
"""

from collections import deque
from collections.abc import Callable

from dfs.metadata.journal.messages import CHOSEN, PERSIST, RESET, PaxosStep
from dfs.metadata.journal.records import (
    BASE,
    ENTRY,
    NO_BALLOT,
    AcceptedEntry,
    JournalBase,
    RecoveredState,
    apply_config,
)

TAIL_BYTES = 256 << 10  # payload kept in memory per journal


class ReplicaState:
    """The entries and the promise of replica `me`, shared by the Paxos roles.

    `fetch(seq)` returns `(prev_hash, payload)` of a chosen entry that is no longer in memory.
    `tail_bytes` bounds the payload kept in memory.
    """

    def __init__(
        self,
        me: int,
        state: RecoveredState,
        step: PaxosStep,
        *,
        fetch: Callable[[int], tuple[bytes, bytes]],
        tail_bytes: int = TAIL_BYTES,
    ) -> None:
        self.me = me
        self.step = step
        self.promised = state.promised
        self.base: JournalBase = state.base
        self.chosen = state.chosen  # last seq known to be chosen
        self.head = state.head  # its chain hash
        self.pending: AcceptedEntry | None = state.pending  # accepted at chosen + 1
        self.configs = state.configs  # (seq, version, members), the oldest first
        self.fetch = fetch
        self.tail: deque[tuple[bytes, bytes]] = deque()  # (prev_hash, payload) up to chosen
        self.tail_size = 0
        self.tail_limit = tail_bytes
        for prev_hash, payload in state.log:
            self._remember(prev_hash, payload)

    @property
    def members(self) -> tuple[int, ...]:
        """The nodes that decide the next entry; empty in a blank replica."""
        if not self.configs:
            return ()
        _, _, members = self.configs[-1]
        return members

    @property
    def blank(self) -> bool:
        """Whether there is no entry at all, not even the genesis."""
        return not self.chosen

    def read(self, seq: int) -> tuple[bytes, bytes]:
        """(prev_hash, payload) of chosen entry `seq`, base.seq < seq <= chosen."""
        position = seq - (self.chosen - len(self.tail) + 1)
        return self.tail[position] if position >= 0 else self.fetch(seq)

    def contradicts(self, seq: int, chain_hash: bytes) -> bool:
        """Whether entry `seq` is chosen here with another chain hash; False if it is trimmed."""
        if seq == self.chosen:
            return chain_hash != self.head
        if not self.base.seq <= seq < self.chosen:
            return False
        own_hash, _ = self.read(seq + 1)  # An entry holds the hash of its predecessor.
        return chain_hash != own_hash

    def choose(self, payload: bytes, here: bytes) -> None:
        """Record the next entry as chosen; `here` is its chain hash."""
        seq = self.chosen + 1
        prev_hash = self.head
        out = self.step.out
        config = apply_config(self.configs, seq, payload)
        # The next entry shows that this one is chosen, so that need not be stored. A config is an
        # exception, because its old members may be gone by then: see "wiping" in README.md.
        if config or self.pending is None or self.pending.hash != here:
            out.append((PERSIST, (ENTRY, seq, NO_BALLOT, prev_hash, payload, True)))
        self.pending = None
        self.chosen = seq
        self.head = here
        self.step.chosen += 1
        self._remember(prev_hash, payload)
        if seq == 1:
            self.base = self.base._replace(genesis=payload)
        out.append((CHOSEN, seq, payload))

    def install(self, base: JournalBase) -> None:
        """Replace the entries up to `base.seq` by a snapshot."""
        self.base = base
        self.chosen = base.seq
        self.head = base.hash
        self.pending = None
        self.configs = [(base.seq, base.version, base.members)]
        self.tail.clear()
        self.tail_size = 0
        self.step.out.append((PERSIST, (BASE, *base, self.promised)))
        self.step.out.append((RESET, base.seq))

    def trim(self, seq: int) -> None:
        """Drop the entries up to `seq`, all of them chosen."""
        if self.base.seq < seq <= self.chosen:
            if seq == self.chosen:
                head = self.head
            else:
                head, _ = self.read(seq + 1)
            while len(self.configs) > 1:
                replaced_at, _, _ = self.configs[1]
                if replaced_at > seq:
                    break
                del self.configs[0]
            _, version, members = self.configs[0]
            self.base = JournalBase(seq, head, version, members, self.base.genesis)
            while len(self.tail) > self.chosen - seq:
                _, dropped = self.tail.popleft()
                self.tail_size -= len(dropped)
            self.step.out.append((PERSIST, (BASE, *self.base, self.promised)))

    def _remember(self, prev_hash: bytes, payload: bytes) -> None:
        self.tail.append((prev_hash, payload))
        self.tail_size += len(payload)
        # `fetch` cannot read the entries of this event before the caller has stored their records.
        while self.tail_size > self.tail_limit and len(self.tail) > max(1, self.step.chosen):
            _, dropped = self.tail.popleft()
            self.tail_size -= len(dropped)
