"""`setup` of deploy/lib.sh after an installation that did not finish."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

LIBRARY = Path(__file__).resolve().parents[3] / "deploy/lib.sh"
# An interpreter whose `-m venv` and `-m pip` end with the shell code in $venv and $pip.
PYTHON = """#!/bin/bash
case $2 in
venv) mkdir -p "$3/bin" "$3/lib"; cp "$0" "$3/bin/python"; eval "$venv" ;;
pip) cp "$0" "${0%/*}/dfs"; eval "$pip" ;;
*realpath*) echo "$0" ;;
*) echo plain ;;
esac
"""


@pytest.fixture
def install(tmp_path):
    """Runs `setup` in a checkout that has the extra `first` installed, and returns its status."""
    for name in ("pyproject.toml", "requirements.lock"):
        (tmp_path / name).touch()
    python = tmp_path / "python"
    python.write_text(PYTHON)
    python.chmod(0o755)

    def run(extras, **endings):
        return subprocess.call(
            ["bash", "-euc", f". '{LIBRARY}'; install_packages() {{ :; }}; setup {extras}"],
            env=os.environ | {"ROOT": str(tmp_path), "DFS_PYTHON": str(python)} | endings,
            start_new_session=True,  # so that `kill 0` reaches only these processes
            # A test run in the background ignores SIGINT, which a shell could then not trap.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    assert run("first") == 0
    (tmp_path / ".venv/lib/package").touch()
    return run


@pytest.mark.parametrize("step", ["venv", "pip"])
@pytest.mark.parametrize(
    "ending", ["kill -KILL 0", "kill -KILL $$", "trap 'exit 1' INT; kill -INT 0"]
)
def test_an_interrupted_installation_starts_afresh_once(install, tmp_path, step, ending):
    assert install("second", **{step: ending}) != 0
    assert install("first") == 0
    assert not (tmp_path / ".venv/lib/package").exists()
    assert install("first", pip="exit 1") == 0


def test_a_failed_download_leaves_the_installed_extras_usable(install, tmp_path):
    assert install("second", pip="exit 1") == 1
    assert install("first", pip="exit 1") == 0
    assert (tmp_path / ".venv/lib/package").exists()
