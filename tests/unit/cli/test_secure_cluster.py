"""The output of `dfs cluster init --spec` and `dfs cluster invite`."""

import json

import pytest
from click.testing import CliRunner

from dfs.cli.commands import cli

PORTS = {"metadata": 7401, "chunk": 7402}


def run(*args):
    return CliRunner().invoke(cli, ["cluster", *map(str, args)])


@pytest.mark.parametrize("flags", [[], ["--secure"], ["--insecure"]], ids=str)
def test_a_cluster_from_a_spec_is_secure_and_each_next_step_is_printed(tmp_path, flags):
    secure = flags != ["--insecure"]
    nodes = [
        {"name": f"n{i}"}
        | {f"{role}_addr": f"tcp://10.0.0.{i}:{port}" for role, port in PORTS.items()}
        for i in (1, 2, 3)
    ]
    spec = tmp_path / "nodes.json"
    spec.write_text(json.dumps({"nodes": nodes}))
    done = run("init", "--dir", tmp_path / "c", "--spec", spec, *flags)
    assert done.exit_code == 0
    assert (tmp_path / "c/authority.pem").exists() == secure
    steps = ["dfs node format", "dfs cluster invite", "cluster bootstrap"]
    found = [done.stdout.find(step) for step in steps if secure or "invite" not in step]
    assert -1 not in found
    assert found == sorted(found)


@pytest.mark.parametrize("valid", ["never", "8d"])
def test_an_invitation_expires(valid):
    done = run("invite", "node2", "--valid", valid)
    assert done.exit_code == 2
    assert "at most 7d" in done.stderr
