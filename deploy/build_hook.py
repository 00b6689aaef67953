"""A Hatchling build hook that records the commit in wheels and source archives.

The environment variable DFS_COMMIT supplies the commit of a source tree without git data.
"""

import os
import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class RecordCommit(BuildHookInterface):
    """Adds `dfs/COMMIT` to the archive without changing the source tree."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Write the record to a temporary file and include that file."""
        self._directory = tempfile.TemporaryDirectory()
        if version == "editable":  # runs from the checkout, whose HEAD moves
            return
        root = Path(self.root)
        module = runpy.run_path(str(root / "dfs/system/git_commit.py"))
        given = os.environ.get("DFS_COMMIT")
        if given and not module["is_commit"](given):
            raise ValueError(f"DFS_COMMIT must be a full commit hash, not {given!r}")
        record = Path(self._directory.name, "COMMIT")
        record.write_text(f"{given or module['find_commit'](root) or 'unknown'}\n")
        record.chmod(0o644)
        build_data["force_include"][str(record)] = module["RECORD"]

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary file."""
        self._directory.cleanup()
