"""For `fast_paths.py`: switch one fast path off in a running mount process.

After SIGRTMIN, the process reads the path's name from the file DFS_SWITCH, and removes the file.
"""

import contextlib
import functools
import gc
import os
import signal
from pathlib import Path

patches = contextlib.ExitStack()


@functools.cache
def the_instance(kind):
    gc.unfreeze()
    (found,) = (each for each in gc.get_objects() if type(each) is kind)
    gc.freeze()
    return found


def refuse(*_arguments, **_options):
    return False


def switch(*_):
    # At the start of the interpreter, it is too early for these imports.
    from unittest import mock

    from dfs.client.data import contents
    from dfs.client.data.writing.commits import FileCommitter
    from dfs.client.session.commit.intents import IntentSender
    from dfs.fuse.kernel.loop import RequestLoop
    from dfs.fuse.protocol import Opcode
    from dfs.testing.client.mounts.mechanisms import Mechanism, only

    loop = the_instance(RequestLoop)
    switches = {
        "nothing": [],
        "callback": [mock.patch.dict(loop._callback_handlers, {Opcode.FSYNC: None})],
        "intent log": [
            only(set(Mechanism) - {Mechanism.INTENT_LOG}),
            mock.patch.object(IntentSender, "has_room", False),
        ],
        "short write": [mock.patch.dict(loop._nowait_handlers, {Opcode.WRITE: lambda *_: None})],
        "local commit": [mock.patch.object(FileCommitter, "commit_nowait", refuse)],
        "page replacement": [mock.patch.object(contents, "_replace_pages", refuse)],
    }
    request = Path(os.environ["DFS_SWITCH"])
    patches.close()
    for patch in switches[request.read_text()]:
        patches.enter_context(patch)
    request.unlink()


signal.signal(signal.SIGRTMIN, switch)
