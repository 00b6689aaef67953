"""Written schedules for the mutants of a map transition that few random traces expose."""

from random import Random

from dfs.testing.maps.joint_simulation import JointSimulation


class ScriptedTransition(JointSimulation):
    """A trace whose steps a story chooses. It starts without a journal, and no node dies."""

    def __init__(self, shape, rules):
        super().__init__(Random(0), shape, rules)
        self.has_journal = False
        # The members that only one of the two sets has come first.
        self.old_members = sorted(self.old, key=lambda x: x in self.new)
        self.new_members = sorted(self.new, key=lambda x: x in self.old)

    def _born(self):
        pass

    def _any(self, _nodes):
        return self._actor

    def write(self):
        """Acknowledge a write that reaches a minimal quorum of each set of the newest map."""
        self.acked = self.stamp = self.stamp + 1
        for row in self.rule_write_sets(self.maps[self.present]):
            for x in sorted(row)[: self.params.w]:
                self.replicas[x].value = self.stamp
                self.replicas[x].epoch = self.present
        self._check()

    def begin(self):
        self._advance()

    def fence(self, nodes):
        """Let nodes learn the newest map."""
        for x in nodes:
            self.replicas[x].epoch = self.present

    def push(self, nodes):
        """Let old members push their entry to all new ones."""
        for a in nodes:
            sender, receivers = self.replicas[a], tuple(b for b in self.new if b != a)
            for b in receivers:
                self.replicas[b].value = max(self.replicas[b].value, sender.value)
            if self.rule_push_counts(sender.epoch):
                sender.pushed = receivers

    def advance_on_reports(self, nodes):
        """Fence nodes and collect their reports. End the phase if the rules allow that."""
        self.fence(nodes)
        self.reports.update({x: self.report(x) for x in nodes})
        self._advance()

    def complete_the_pushes(self):
        self.begin()
        self.fence(self.old)
        self.push(self.old)
        self.advance_on_reports(self.numbers)

    def choose_config(self, version, members):
        """Let a minimal majority of the old members choose a config of the journal."""
        self.hold_config(self.old_members[: len(self.old) // 2 + 1], version, members)
        self._choose(version, self.old)

    def hold_config(self, nodes, version, members):
        for x in nodes:
            self._learn(x, version, members, held=True)

    def propose_genesis(self):
        self.has_journal = True
        for x in self.old:
            self._actor = x
            self._journal()


def only_the_members_without_a_write_push(world):
    world.write()
    world.begin()
    world.fence(world.old)
    world.push(x for x in world.old if not world.replicas[x].value)
    world.advance_on_reports(world.old)


def a_read_quorum_of_old_members_misses_the_second_phase(world):
    world.complete_the_pushes()
    assert world.present == 2
    world.advance_on_reports(world.old_members[world.params.r :])
    world.write()


def half_of_the_new_members_have_the_journal(world):
    world.choose_config(3, world.new)
    world.hold_config(world.new_members[: len(world.new) // 2], 3, world.new)
    world.complete_the_pushes()


def the_new_members_have_leftovers_of_an_older_config(world):
    world.choose_config(2, world.old)
    world.hold_config(world.new, 1, world.new)
    world.complete_the_pushes()


def a_write_follows_pushes_from_before_the_fence(world):
    world.push(world.old)
    world.write()
    world.begin()
    world.advance_on_reports(world.old)


def a_genesis_reaches_the_old_members_after_the_transition(world):
    world.complete_the_pushes()
    world.advance_on_reports(world.numbers)
    assert world.present == 3
    world.propose_genesis()


STORIES = {
    "fenced": only_the_members_without_a_write_push,
    "readfenced": a_read_quorum_of_old_members_misses_the_second_phase,
    "majority": half_of_the_new_members_have_the_journal,
    "newest": the_new_members_have_leftovers_of_an_older_config,
    "earlypush": a_write_follows_pushes_from_before_the_fence,
    "lategenesis": a_genesis_reaches_the_old_members_after_the_transition,
}
