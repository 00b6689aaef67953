"""`dfs mount`: options that are refused before anything is asked of the cluster."""

import pytest
from click.testing import CliRunner

from dfs.cli.volumes.mount_cmd import mount


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--map-uid", "alice:1"], "'alice:1' is not a mapping FROM:TO[:COUNT]"),
        (["--map-gid", "1:2", "--map-gid", "3:2"], "2 is mapped twice"),
        (["--root-squash", "--anon", "nobody"], "'nobody' is not a UID:GID"),
        (["--anon", "1:1"], "--anon needs --root-squash"),
        (["--root-squash", "--exclusive"], "cannot be used together"),
    ],
)
def test_invalid_options_are_reported(options, expected, tmp_path):
    done = CliRunner().invoke(mount, [*options, "photos", str(tmp_path)])
    assert done.exit_code == 2
    assert expected in done.output
