"""A wait for a mount process pauses while that process shows progress."""

import contextlib
import os
from types import SimpleNamespace

from dfs.mounts import upload_note
from dfs.mounts.upload_note import LIFETIME, UploadNote, is_uploading


def test_a_note_counts_only_shortly_after_its_renewal(monkeypatch):
    now = 100.0
    monkeypatch.setattr(upload_note, "time", SimpleNamespace(monotonic=lambda: now))
    with contextlib.closing(UploadNote()) as note:
        assert not is_uploading([os.getpid()])
        note.renew()
        assert is_uploading([os.getpid()])
        now += LIFETIME
        assert not is_uploading([os.getpid()])
