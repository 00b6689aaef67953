"""The note by which a mount process says that its mount is fenced."""

import contextlib
import os

from dfs.mounts.eviction_note import NOTE_VARIABLE
from dfs.mounts.fence_note import FenceNote, read_fence, read_service_notes


def test_the_service_keeps_a_note_until_another_mount_has_its_device(tmp_path, monkeypatch):
    monkeypatch.setenv(NOTE_VARIABLE, str(tmp_path / "target.evicted"))
    with contextlib.closing(FenceNote("0:7")) as note:
        note.set("")
        assert read_fence([os.getpid()]) is None
        note.set("a conflict")
        assert read_fence([os.getpid()]) == ("0:7", "a conflict")
    for device, left in (("0:8", {"0:7": "a conflict"}), ("0:7", {})):
        with contextlib.closing(FenceNote(device)) as note:
            note.set("")
        assert read_service_notes(tmp_path / "target.fenced") == left
