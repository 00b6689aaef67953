"""mypy finds slips at the borders of the product, and little of the product escapes it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.full

ROOT = Path(__file__).resolve().parents[2]

IMPORTS = """
import dfs.blocking
from dfs.client.session.router import VolumeRouter
from dfs.csi import messages
from dfs.env import Answer, RequestContext, Rpc
from dfs.fuse.arguments import MountArguments
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc, node_rpc, session_rpc
from dfs.wire.volume_fields import VolumeRequest
"""
CORRECT = """
async def program(
    rpc: Rpc, router: VolumeRouter, mount: MountArguments, claim: messages.CreateVolumeRequest
) -> messages.ProbeResponse:
    request = chunk_rpc.ChunkTouchRequest(chunk_ids=(b"id",), stamp=0)
    touched, _ = await calls.call(rpc, "", chunk_rpc.TOUCH, request, timeout=1)
    synced = await router.ask(session_rpc.SYNC, VolumeRequest(b"id"), timeout=1)
    node, _ = await calls.call(rpc, "", node_rpc.STATUS, (), timeout=1)

    def touch(
        _ctx: RequestContext, _request: chunk_rpc.ChunkTouchRequest, _data: memoryview
    ) -> Answer[chunk_rpc.ChunkTouchReply]:
        return chunk_rpc.ChunkTouchReply(touched.renewed, synced.seq), b""

    calls.serve(chunk_rpc.TOUCH, touch)
    dfs.blocking.open_volume(mount.cluster, claim.name, mode="ro")
    return {"ready": {"value": node.status["disk_free"] > 0}}
"""
# Each slip replaces one text of the correct program by another.
SLIPS = {
    "misspelt method": ("session_rpc.SYNC", "session_rpc.SNYC"),
    "method as a string": ("session_rpc.SYNC", '"vol.snyc"'),
    "request of another method": ("chunk_rpc.TOUCH, request", "chunk_rpc.PUT, request"),
    "handler of another method": ("chunk_rpc.TOUCH, touch", "chunk_rpc.GET, touch"),
    "misspelt argument": ("stamp=0", "stmap=0"),
    "argument of a wrong type": ('VolumeRequest(b"id")', 'VolumeRequest("name")'),
    "misspelt reply field": ("synced.seq", "synced.sequence"),
    "swapped reply fields": ("touched.renewed, synced.seq", "synced.seq, touched.renewed"),
    "misspelt option": ('mode="ro"', 'mdoe="ro"'),
    "misspelt report key": ('"disk_free"', '"free_disk"'),
    "misspelt mount argument": ("mount.cluster", "mount.clutser"),
    "misspelt field of a CSI request": ("claim.name", "claim.nmae"),
    "misspelt field of a CSI response": ('"ready"', '"raedy"'),
}


def test_mypy_rejects_each_slip_and_accepts_the_correct_program(tmp_path):
    programs = {"correct": CORRECT} | {name: CORRECT.replace(*slip) for name, slip in SLIPS.items()}
    files = {name: tmp_path / f"{name.replace(' ', '_')}.py" for name in programs}
    for name, program in programs.items():
        files[name].write_text(IMPORTS + program)
    command = [sys.executable, "-m", "mypy", *files.values()]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    failed = set(re.findall(r"(\w+\.py):\d+: error", done.stdout))
    assert failed == {files[name].name for name in SLIPS}, done.stdout + done.stderr


@pytest.mark.parametrize(("pattern", "limit"), [(r"\bAny\b", 600), (r"tuple\[Any, \.\.\.\]", 50)])
def test_few_values_of_the_product_are_untyped(pattern, limit):
    files = (
        f for top in ("dfs", "metadata", "chunkserver", "fuse") for f in (ROOT / top).rglob("*.py")
    )
    product = (file for file in files if not file.is_relative_to(ROOT / "dfs/testing"))
    assert sum(len(re.findall(pattern, file.read_text())) for file in product) < limit
