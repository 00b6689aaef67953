"""Every command that reports something has `--json`."""

import json

import click

from dfs.cli.commands import cli
from dfs.cli.runner import run
from dfs.version import VERSION

WITHOUT_JSON = {
    "backup fill-claims": "a server",
    "csi": "a server",
    "dashboard": "a server",
    "kubernetes-failover": "a server",
    "kubernetes-setup": "a server",
    "kv serve": "a server",
    "mount-service": "a server",
    "s3 serve": "a server",
    "cat": "prints a file",
    "kv export": "prints a file",
    "config example": "prints a file",
    "tail": "prints a file",
    "help": "prints a text for people",
    "chmod": "prints nothing",
    "chown": "prints nothing",
    "mkdir": "prints nothing",
    "mv": "prints nothing",
    "rm": "prints nothing",
}


def commands(group=cli, path=()):
    """Yield the name of each command that can be run, and whether it has `--json`."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        is_group = isinstance(command, click.Group)
        if is_group:
            yield from commands(command, (*path, name))
        if not is_group or command.invoke_without_command:
            yield " ".join((*path, name)), any("--json" in p.opts for p in command.params)


def test_a_command_has_json_or_a_reason():
    assert [name for name, has_json in commands() if has_json == (name in WITHOUT_JSON)] == []


def test_version_prints_json(capsys):
    assert run(["version", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["version"] == VERSION


def test_messages_move_to_stderr_and_a_failure_prints_no_document(tmp_path, capsys):
    words = ["cluster", "init", "--nodes", "1", "--dir", str(tmp_path), "--json"]
    assert run(words) == 0
    out, err = capsys.readouterr()
    assert err.startswith(f"made cluster {json.loads(out)['cluster_id'][:8]}")
    assert run(words) == 1
    assert capsys.readouterr().out == ""


def test_config_check_lists_the_errors_and_fails(tmp_path, capsys):
    file = tmp_path / "dfs.toml"
    file.write_text("[mount]\ncach = 1\n")
    assert run(["config", "check", "--json", str(file)]) == 1
    (problem,) = json.loads(capsys.readouterr().out)["problems"]
    assert "did you mean cache" in problem


def test_a_foreground_mount_has_no_result(capsys):
    assert run(["mount", "--json", "--foreground", "photos", "mnt"]) == 2
    assert "--json and --foreground" in capsys.readouterr().err
