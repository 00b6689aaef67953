"""The Python that dfs needs, for the Debian trees of the guest and of the images."""

import subprocess
from pathlib import Path

VERSION = (Path(__file__).resolve().parents[3] / ".python-version").read_text().strip()
PREFIX = "/opt/python"


def install(root, *commands):
    """Install conda-forge's build below `root`, and link its `commands` into /usr/local/bin."""
    create = ["micromamba", "create", "--quiet", "--yes", "--always-copy", "--channel=conda-forge"]
    places = [f"--prefix={root}{PREFIX}", f"--relocate-prefix={PREFIX}"]
    subprocess.run([*create, *places, f"python={VERSION}"], check=True, umask=0o022)
    for command in commands:
        Path(root, "usr/local/bin", command).symlink_to(f"{PREFIX}/bin/{command}")
