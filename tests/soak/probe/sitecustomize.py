"""Makes a process of the soak test write its census to `$DFS_CENSUS/PID` on SIGURG."""

import gc
import os
import signal


def _write_census(*_):
    import json
    from pathlib import Path

    from tests.support.census import take_census

    gc.unfreeze()  # The objects from start-up own most of the state.
    file = Path(os.environ["DFS_CENSUS"], f"{os.getpid()}.new")
    file.write_text(json.dumps(take_census()))
    file.rename(file.with_suffix(""))


signal.signal(signal.SIGURG, _write_census)
