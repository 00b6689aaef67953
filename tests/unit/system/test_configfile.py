"""`dfs.toml`: its options, their precedence and its error messages."""

import argparse
import os
import re
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from dfs.admin.machine import template
from dfs.cli.commands import cli
from dfs.cli.volumes import mount_config
from dfs.cli.volumes.mount_cmd import mount
from dfs.client import encryption
from dfs.daemon import arguments
from dfs.daemon.arguments import OPTIONS, make_parser, parse_arguments, service_options
from dfs.errors import ConfigError
from dfs.metadata.store.options import LsmOptions
from dfs.system.configfile import FILE

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/configuration.md"


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Write the file that daemons and mounts of `tmp_path` use."""
    for name in ("DFS_CONFIG", "DFS_LOCAL_USERS", "DFS_KEY_FILE", "DFS_KEY_COMMAND", "DFS_CLUSTER"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "cluster.json").write_text("{}")
    return (tmp_path / FILE).write_text


def check(tmp_path):
    return CliRunner().invoke(cli, ["config", "check", str(tmp_path / FILE)])


def daemon(tmp_path, *options, role="metadata"):
    return parse_arguments(role, ["--data=/d", f"--map={tmp_path}/map", *options])


def test_the_example_and_the_page_have_every_option(write, tmp_path, monkeypatch):
    monkeypatch.setattr("dfs.auth.local_trust.pwd.getpwnam", lambda _: os.stat("/"))
    text = re.sub(r"^#(?=[a-z\[])", "", template(FILE), flags=re.MULTILINE)
    monkeypatch.setitem(OPTIONS, "local-users", str)  # its users do not exist on this machine
    write(text)
    assert check(tmp_path).output == f"{tmp_path / FILE} is good\n"
    mounts = {*mount_config.options_of(mount), *mount_config.ENVIRONMENT}
    assert {*re.findall(r"^([a-z-]+) = ", text, re.MULTILINE)} == {*OPTIONS, *mounts}
    page = {*re.findall(r"^\| `([a-z-]+)` \|", PAGE.read_text(), re.MULTILINE)}
    assert page == {*OPTIONS, *mounts}
    write(template(FILE))
    assert check(tmp_path).exit_code == 0


def test_the_file_accepts_every_daemon_option(monkeypatch):
    found = []
    add = argparse.ArgumentParser.add_argument
    monkeypatch.setattr(
        argparse.ArgumentParser,
        "add_argument",
        lambda self, *names, **more: found.append(names[-1]) or add(self, *names, **more),
    )
    make_parser("metadata")
    which = {"--help", "--data", "--map", "--config"}
    assert {name.removeprefix("--") for name in {*found} - which} == OPTIONS.keys()
    assert set(mount_config.ENVIRONMENT.values()) == {encryption.FILE, encryption.COMMAND}


def test_flags_override_the_environment_which_overrides_the_file(write, tmp_path, monkeypatch):
    assert daemon(tmp_path).metrics is None
    write("[daemon]\nmetrics = 1\naudit-opens = true\nlocal-users = ['root', '@0']\n"
          "[metadata]\nmetrics = '0.0.0.0:2'\n")  # fmt: skip
    assert daemon(tmp_path).metrics == "0.0.0.0:2"
    assert daemon(tmp_path, role="chunk").metrics == "1"
    assert daemon(tmp_path, "--metrics=3").metrics == "3"
    assert daemon(tmp_path).audit_opens
    assert not daemon(tmp_path, "--no-audit-opens").audit_opens
    assert daemon(tmp_path).local_users == "root,@0"
    monkeypatch.setenv(arguments.VARIABLE, "any")
    assert daemon(tmp_path).local_users is None, "the consumer then reads the environment"
    assert daemon(tmp_path, "--config=").metrics is None
    monkeypatch.setenv("DFS_CONFIG", str(tmp_path / "gone"))
    with pytest.raises(ConfigError, match=r"cannot read .*/gone: No such file"):
        daemon(tmp_path)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[daemon]\nmetrcs = 1", r"line 2: \[daemon\] metrcs: there is no such option; did you mean metrics"),
        ("[daemon]\n\nmetrics = 'x'", r"line 3: \[daemon\] metrics: .* write PORT or HOST:PORT"),
        ("[daemon]\nmetrics = true", "must be text, not true"),
        ("[metadata]\naudit-opens = 'yes'", "must be true or false, not 'yes'"),
        ("[metadata]\naudit = 'x'", "must be an absolute path"),
        ("[metadata]\nlisten = '1.2.3.4'", "must be tcp://HOST:PORT"),
        ("[metadata]\nlog-level = 'inf'", "'inf' is not a valid value; did you mean info"),
        ("[metadata]\nindex-memory = 256", "must be a size of 16M or more, not '256'"),
        ("[metadata]\nindex-memory = 'lots'", "must be a size of 16M or more"),
        ("[daemon]\nindex-memory = '1G'", r"move it to \[metadata\]"),
        ("[metadta]\n", r"line 1: \[metadta\]: unknown table; did you mean metadata"),
        ("metrics = 1", "line 1: metrics: unknown option outside of a table"),
        ("mount = 1", "mount is a table"),
        ("[volume]\nphotos = 1", r"write \[volume.NAME\] above"),
        ("[mount]\nreltime = true", r"line 2: \[mount\] reltime: there is no such .*; did you mean relatime"),
        ("[mount]\nmap_uid = ''", "did you mean map-uid"),
        ("[mount]\nmap-uid = ['a:1']", "'a:1' is not a mapping"),
        ("[mount]\ntransport = 'libfuse'", "is not one of 'kernel', 'pyfuse3'"),
        ("[volume.'a b']\nacls = 1", r"line 2: \[volume.a b\] acls: must be true or false, not 1"),
        ("[volume.v]\nkey-file = 'k'", "must be an absolute path"),
        ("[mount\n\n", r"cannot be parsed: .*at line 1"),
    ],
)  # fmt: skip
def test_an_error_is_reported_with_its_location(write, tmp_path, text, expected):
    write(text)
    done = check(tmp_path)
    assert done.exit_code == 1
    errors = getattr(done.exception, "exceptions", [done.exception])
    assert len(errors) == 1
    assert re.search(expected, str(errors[0])), str(errors[0])
    assert str(errors[0]).startswith(str(tmp_path / FILE))


def test_all_errors_are_reported_at_once(write, tmp_path):
    write("[daemon]\na = 1\n[metadata]\nb = 2\n[mount]\nc = 3\n[volume.v]\nd = 4\n")
    assert len(check(tmp_path).exception.exceptions) == 4


@pytest.fixture
def mounted(tmp_path, monkeypatch):
    """What `dfs mount OPTIONS` would do."""

    def call(*options, volume="pg"):
        found = {}
        spy = click.Command(
            "mount", params=mount.params, callback=lambda **all_: found.update(all_)
        )
        spy.__class__ = mount_config.ConfiguredCommand
        words = [f"--cluster={tmp_path}", *options, volume, str(tmp_path)]
        done = CliRunner().invoke(spy, words, catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return {name for name, value in found.items() if value is True} | {*found["map_uid"]}

    return call


def test_volume_options_override_general_mount_options(write, mounted, monkeypatch):
    assert mounted() == set()
    write("[mount]\nrelatime = true\nroot-squash = true\nmap-uid = ['1:2']\n"
          "[volume.pg]\nexclusive = true\nkey-file = '/k'\n")  # fmt: skip
    assert mounted(volume="other") == {"relatime", "root_squash", "1:2"}
    assert "DFS_KEY_FILE" not in os.environ
    monkeypatch.setenv("DFS_KEY_COMMAND", "mine")
    assert mounted() == {"relatime", "exclusive", "1:2"}, "an exclusive mount squashes no user"
    assert "DFS_KEY_FILE" not in os.environ
    monkeypatch.setenv("DFS_KEY_COMMAND", "")
    monkeypatch.setenv("DFS_KEY_FILE", "")
    assert mounted("--read-only", "--map-uid=5:6", volume="pg:/a") == {
        "relatime", "root_squash", "read_only", "5:6"
    }  # fmt: skip
    assert os.environ["DFS_KEY_FILE"] == "/k"
    assert mounted("--no-relatime", "--no-exclusive") == {"root_squash", "1:2"}


def test_the_file_and_the_command_line_override_dfs_survive(write, mounted, monkeypatch):
    monkeypatch.setenv("DFS_SURVIVE", "1")
    assert mounted() == {"survive"}
    assert mounted("--no-survive") == set()
    assert mounted("--at=yesterday") == set()
    write("[volume.pg]\nsurvive = false\n")
    assert mounted() == set()
    assert mounted(volume="other") == {"survive"}


def test_a_mount_is_refused_as_long_as_the_file_is_wrong(write, mounted):
    write("[mount]\nrootsquash = true\n")
    with pytest.raises(ConfigError, match="did you mean root-squash"):
        mounted()


def test_index_memory_comes_from_flag_environment_file_or_default(write, tmp_path, monkeypatch):
    def size(*options):
        return service_options(daemon(tmp_path, *options))["index_bytes"]

    assert size() == LsmOptions().index_bytes
    write("[metadata]\nindex-memory = '1G'")
    assert size() == 1 << 30
    monkeypatch.setenv("DFS_INDEX_MEMORY", "2Gi")
    assert size() == 2 << 30
    assert size("--index-memory=3G") == 3 << 30
    assert service_options(daemon(tmp_path, role="chunk")) == {}
