"""The options of `dfs dashboard`. Nothing here opens a socket."""

import subprocess
import sys

import pytest

from dfs.dashboard.settings import DashboardSettings
from dfs.errors import ConfigError
from dfs.system.extras import extra_advice


@pytest.mark.parametrize(
    ("listen", "options", "message"),
    [
        ("0.0.0.0:8480", {}, "unencrypted"),
        ("*:8480", {}, "unencrypted"),
        ("dfs.test:8480", {"url": "https://dfs.test"}, "unencrypted"),
        ("8480", {"url": "http://dfs.test", "behind_proxy": True}, "use https"),
        ("8480", {"behind_proxy": True}, "add --url"),
        ("8480", {"url": "https://dfs.test"}, "would not answer"),
        ("8480", {"url": "https://dfs.test/dfs"}, "without a path"),
        ("8480", {"url": "dfs.test"}, "not usable"),
        ("70000", {}, "not an address"),
        ("localhost", {}, "not an address"),
    ],
)
def test_unsafe_or_unusable_addresses_are_refused(listen, options, message):
    with pytest.raises(ConfigError, match=message):
        DashboardSettings.from_options(listen, **options)


def test_addresses_are_compared_as_browsers_write_them():
    assert DashboardSettings.from_options("[::1]:80").url == "http://[::1]"
    settings = DashboardSettings.from_options("1", "https://DFS.test:443/", behind_proxy=True)
    assert settings.url == "https://dfs.test"
    assert all(map(settings.accepts_host, ["dfs.test", "localhost:9000", "[::1]:1"]))
    assert not any(map(settings.accepts_host, ["", "dfs.test.other.test", "x@dfs.test"]))


def test_the_files_are_checked_at_the_start(tmp_path):
    (file := tmp_path / "file").write_text("short\n")
    for option, message in {"token_file": "16", "certificate": "PEM", "key": "--tls-cert"}.items():
        with pytest.raises(ConfigError, match=message):
            DashboardSettings.from_options("8480", **{option: file})
    file.write_text("x" * 16 + "\r\n", encoding="utf-16")
    assert DashboardSettings.from_options("8480", token_file=file).metrics_token == "x" * 16


def test_a_replaced_token_file_ends_the_old_token(tmp_path):
    file = tmp_path / "token"
    file.write_text("x" * 16)
    settings = DashboardSettings.from_options("8480", token_file=file)
    for content, token in ("y" * 16, "y" * 16), ("short", ""):
        file.write_text(content)
        assert settings.current_token() == token
        file.unlink()
        assert settings.current_token() == token


def test_a_missing_extra_is_named(tmp_path):
    program = "import runpy, sys; sys.modules['starlette'] = None; runpy.run_module('dfs.cli.main', run_name='__main__')"
    command = [sys.executable, "-c", program, "dashboard", "--cluster", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr == f"dfs: the dashboard needs starlette: {extra_advice('dashboard')}\n"
