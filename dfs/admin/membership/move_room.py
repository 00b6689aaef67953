"""Refuses a membership change whose data does not fit on the nodes that would receive it."""

from collections.abc import Sequence

from dfs.admin.nodes import statuses
from dfs.base.disk_limits import DiskLimits
from dfs.base.formatting import human_size
from dfs.cluster.changes.change_plan import plan
from dfs.cluster.changes.edits import Edit
from dfs.cluster.changes.lasting_usage import without_reclaimable
from dfs.cluster.map import ClusterMap
from dfs.env import Rpc


async def lack_of_room(rpc: Rpc, present: ClusterMap, edits: Sequence[Edit]) -> str:
    """Describe a node that the edits would fill to `backfill`, where moves stop, or return "".

    What a node gives away counts against what it receives, so a full node does not prevent the
    addition of capacity. History that may expire and garbage count as free space.
    """
    reported = {
        (role, number): answer
        for (number, role), answer in (await statuses(rpc, present)).items()
        if isinstance(answer, dict) and answer.get("disk_total")
    }
    answers = without_reclaimable(reported)
    used = {key: int(answer.get("used", 0)) for key, answer in answers.items()}
    for share in plan(present, edits, used).shares:
        answer = answers.get((share.role, share.number))
        if answer is None or share.after <= share.before:
            continue
        # Metadata nodes and older chunkservers do not report this field.
        usual = DiskLimits().move_room(answer["disk_total"], answer["disk_free"])
        room = answer.get("disk_move_room", usual)
        growth = share.move_bytes * (share.after - share.before) // share.receive
        if growth > room:
            return (
                f"{share.name} would receive {human_size(growth)} but has room for"
                f" {human_size(room)}"
            )
    return ""
