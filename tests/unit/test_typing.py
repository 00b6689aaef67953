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
    print(node.status.get("disk_total"), "copies" in node.status)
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
    "misspelt key in get": ('"disk_total"', '"total_disk"'),
    "misspelt key before in": ('"copies"', '"copys"'),
    "misspelt mount argument": ("mount.cluster", "mount.clutser"),
    "misspelt field of a CSI request": ("claim.name", "claim.nmae"),
    "misspelt field of a CSI response": ('"ready"', '"raedy"'),
}
# These are planted in the product: the file, its text, the slip, and a part of the error.
PRODUCT_SLIPS = {
    "mode and nonce in a journal entry": (
        "dfs/metadata/leader/control.py",
        "mode=request.mode, nonce=request.nonce",
        "mode=request.nonce, nonce=request.mode",
        'Argument "mode" to "SessionEntry" has incompatible type "bytes"',
    ),
    "misspelt volume parameter": (
        "dfs/csi/volumes.py",
        'source.params.get("copies", 0)',
        'source.params.get("copys", 0)',
        'The key "copys" is not declared',
    ),
    "misspelt parameter in a plain mapping": (
        "dfs/csi/volumes.py",
        'wanted.params.get("quota_inodes")',
        'wanted.params.get("quota_files")',
        'The key "quota_files" is not declared',
    ),
    "session and epoch": (
        "dfs/metadata/leader/dispatch/lease_handlers.py",
        "return_volume(r.sid, r.epoch)",
        "return_volume(r.epoch, r.sid)",
        'incompatible type "int"; expected "SessionId"',
    ),
    "offset and length by keyword": (
        "dfs/client/chunks/reader.py",
        "blocks=count, offset=offset, length=length",
        "blocks=count, offset=length, length=offset",
        '"length" and "offset" are swapped',
    ),
    "numbers of a request by position": (
        "dfs/client/chunks/reader.py",
        "(chunk_id, first_block=first, blocks=count)",
        "(chunk_id, count, first)",
        "Pass all fields but the first by keyword",
    ),
}


def shadow_options(folder):
    """The options with which mypy reads copies of the product's files that have the slips."""
    sources = {}
    for path, correct, slip, _ in PRODUCT_SLIPS.values():
        source = sources.get(path) or (ROOT / path).read_text()
        assert source.count(correct) == 1, (path, correct)
        sources[path] = source.replace(correct, slip)
    for path, source in sources.items():
        shadow = folder / path.replace("/", "_")
        shadow.write_text(f"{source}# Another size keeps mypy from using its cached result.\n")
        yield from ("--shadow-file", path, shadow)
    yield from sources


def test_mypy_rejects_each_slip_and_accepts_the_correct_program(tmp_path):
    programs = {"correct": CORRECT} | {name: CORRECT.replace(*slip) for name, slip in SLIPS.items()}
    files = {name: tmp_path / f"{name.replace(' ', '_')}.py" for name in programs}
    for name, program in programs.items():
        files[name].write_text(IMPORTS + program)
    command = [sys.executable, "-m", "mypy", *shadow_options(tmp_path), *files.values()]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    expected = {files[name].name for name in SLIPS}
    for name, (path, _, _, error) in PRODUCT_SLIPS.items():
        assert re.search(rf"{path}:\d+: error: .*{re.escape(error)}", output), f"{name}: {output}"
        expected.add(Path(path).name)
    assert set(re.findall(r"(\w+\.py):\d+: error", output)) == expected, output


def product_files():
    files = (
        f for top in ("dfs", "metadata", "chunkserver", "fuse") for f in (ROOT / top).rglob("*.py")
    )
    return [file for file in files if not file.is_relative_to(ROOT / "dfs/testing")]


@pytest.mark.parametrize(("pattern", "limit"), [(r"\bAny\b", 600), (r"tuple\[Any, \.\.\.\]", 50)])
def test_few_values_of_the_product_are_untyped(pattern, limit):
    assert sum(len(re.findall(pattern, file.read_text())) for file in product_files()) < limit


def test_only_one_module_of_the_product_encodes_journal_entries_by_position():
    pattern = re.compile(r"\bentries\.encode\(|volume\.entries import .*\bencode\b")
    assert [f.name for f in product_files() if pattern.search(f.read_text())] == ["entry_types.py"]
