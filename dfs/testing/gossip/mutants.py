"""Mutants of `Swim` that each break one rule, for `scenario_gossip`.

`nobuddy` only slows the protocol down.  Directed tests detect it, and the scenario does not.
"""

from dfs.gossip.member_table import Member
from dfs.gossip.messages import DEAD, MemberBelief
from dfs.gossip.swim import Swim

MUTANTS = {
    "norefute": "a suspected member does not raise its incarnation",
    "noindirect": "an unresponsive peer is suspected without indirect probes",
    "nosuspicion": "a silent peer is dead at once",
    "hasty": "a suspect has 0.3 seconds to refute",
    "endless": "updates are retransmitted without limit",
    "mute": "an update is sent only once",
    "forgetdead": "the dead are forgotten at once",
    "bootless": "a belief of an earlier run outranks the present one",
    "squatter": "a process goes on when a later one has its identity",
    "sleeper": "a paused member blames its peers for the silence during its pause",
    "loner": "dead members are never contacted",
    "nosync": "tables are not compared",
    "unaware": "a slow member does not extend its timeouts",
    "nobuddy": "the suspect is not notified that it is suspected",
}


class _NoRefute(Swim):
    def rule_refuted(self, belief: MemberBelief) -> int:
        return self.me.incarnation


class _NoIndirect(Swim):
    def rule_relays(self) -> int:
        return 0


class _NoSuspicion(Swim):
    def rule_suspicion(self) -> float:
        return 0.0


class _Hasty(Swim):
    def rule_suspicion(self) -> float:
        return 0.3 / 6


class _Endless(Swim):
    def rule_limit(self) -> int:
        return 1000


class _Mute(Swim):
    def rule_limit(self) -> int:
        return 1


class _ForgetDead(Swim):
    def _adopt(self, belief: MemberBelief, raw: bytes, now: float, *, relay: bool) -> None:
        super()._adopt(belief, raw, now, relay=relay)
        if belief.status >= DEAD:
            self.table.forget(belief.key)


class _Bootless(Swim):
    def rule_outranks(self, new: MemberBelief, old: MemberBelief) -> bool:
        return (new.incarnation, new.status) > (old.incarnation, old.status)


class _Squatter(Swim):
    def rule_usurps(self, belief: MemberBelief) -> bool:
        return False


class _Sleeper(Swim):
    def _slept(self, late: float) -> None:
        pass


class _Loner(Swim):
    def _contact_dead(self, now: float) -> None:
        self._contact_dead_at = now + 10.0


class _NoSync(Swim):
    def _send_sync(self, member: Member) -> None:
        pass


class _Unaware(Swim):
    def rule_slow(self, change: int) -> None:
        pass


class _NoBuddy(Swim):
    def rule_first(self, member: Member) -> bytes:
        return b""


_CLASSES: dict[str, type[Swim]] = {
    "norefute": _NoRefute,
    "noindirect": _NoIndirect,
    "nosuspicion": _NoSuspicion,
    "hasty": _Hasty,
    "endless": _Endless,
    "mute": _Mute,
    "forgetdead": _ForgetDead,
    "bootless": _Bootless,
    "squatter": _Squatter,
    "sleeper": _Sleeper,
    "loner": _Loner,
    "nosync": _NoSync,
    "unaware": _Unaware,
    "nobuddy": _NoBuddy,
}


def core_class(mutant: str | None) -> type[Swim]:
    """Return the mutant's class, or the real one for None."""
    return Swim if mutant is None else _CLASSES[mutant]
