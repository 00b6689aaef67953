"""The message that a mount process leaves for `dfs umount`."""

import os

from dfs.mounts.mount_outcome import MountOutcome, open_outcomes


def test_the_last_message_is_readable_after_the_process_has_closed_its_file():
    outcome = MountOutcome()
    outcome.set("an earlier and longer message")
    with open_outcomes([os.getpid()]) as files:
        outcome.set("lost /a")
        outcome.close()
        assert {file.read() for file in files} == {b"lost /a"}
