"""One of the three nodes is down.  Everything must work as before."""

from tests.combined.actions import Action, Pick, cleanup, rule


class StopNode(Action):
    weight = 0.3
    node = Pick(["node1", "node2", "node3"])
    how = Pick(["kill", "down"])

    def allowed(self, model):
        return "down" not in model.notes

    def perform(self, rig, model):
        if self.how == "kill":
            rig.cluster.kill(self.node)
        else:
            rig.dfs("cluster", "down", "--dir", rig.cluster.dir, self.node)

    def update(self, model):
        model.notes["down"] = self.node


class StartNode(Action):
    weight = 0.5

    def allowed(self, model):
        return "down" in model.notes

    def perform(self, rig, model):
        start_node(rig, model)

    def update(self, model):
        del model.notes["down"]


@cleanup
def start_node(rig, model):
    if "down" in model.notes:
        rig.dfs("cluster", "up", "--dir", rig.cluster.dir, model.notes["down"])


@rule
def no_single_copies(before, after, step):
    """The only copy of a chunk may be on the node that stops."""
    return all(volume.settings["copies"] != 1 for volume in after.volumes.values())
