"""Programs that are interrupted, or lack a library, while they load modules: no traceback."""

import subprocess
import sys

import pytest

STARTER = """
import runpy, sys
import dfs  # Its finder for moved names must not come before this one.

class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == {module!r}:
            raise {error}

sys.meta_path.insert(0, Finder())
sys.argv[1:] = {args!r}
runpy.run_module({program!r}, run_name="__main__", alter_sys=True)
"""


def start(program, module, error, *args):
    """Run a program in which the import of a module raises an error."""
    code = STARTER.format(program=program, module=module, error=error, args=[*args])
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    ("program", "module", "expected"),
    [
        ("dfs.cli.main", "click", "dfs: interrupted\n"),
        ("dfs.cli.main", "dfs.cli.files.file_cmd", "dfs: interrupted\n"),
        ("dfs.cli.main", "trio", "dfs: interrupted\n"),
        ("dfs.metadata", "trio", ""),
        ("dfs.chunkserver", "blake3", ""),
        ("dfs.fuse", "pyfuse3", ""),
    ],
)
def test_an_interrupt_while_loading(program, module, expected):
    ended = start(program, module, "KeyboardInterrupt", "ls", "v:/")
    assert ended == (130, "", expected)
