"""Commands that add missing packages to this installation of dfs.

They name the packages themselves, because the name `dfs` on a package index is not this project's.
"""

import importlib.util
import re
import shlex
import sys


def extra_advice(extra: str) -> str:
    """Return the part of an error message that says how to install an extra."""
    pattern = rf"""^Requires-Dist: (.*); extra == ['"]{extra}['"]$"""
    packages = re.findall(pattern, _record("METADATA"), re.MULTILINE)
    how = f"with `{install_command(*packages)}`" if packages else "(see docs/install.md#extras)"
    return f"install the extra `{extra}` {how}"


def install_command(*arguments: str) -> str:
    """Return a shell command that runs `pip install` for the running interpreter."""
    if importlib.util.find_spec("pip"):  # pipx lends its pip to each of its environments
        command = [sys.executable, "-m", "pip", "install"]
    elif _record("INSTALLER").strip() == "uv":
        command = ["uv", "pip", "install", "--python", sys.executable]
    else:
        command = ["pip", "--python", sys.executable, "install"]
    return shlex.join([*command, *arguments])


def _record(name: str) -> str:
    """Return a file that the installer wrote about dfs, or "" if dfs is not installed."""
    from importlib.metadata import distributions  # slow to import

    return next((found.read_text(name) or "" for found in distributions(name="dfs")), "")
