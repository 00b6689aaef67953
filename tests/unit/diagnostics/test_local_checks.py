"""The checks of `dfs doctor` and its bundle, without a running cluster."""

import json
import os
import tarfile

import pytest

from dfs.cli.runner import run
from dfs.diagnostics import bundle, local_checks
from dfs.diagnostics.connection_checks import check_clock, least_skew
from dfs.diagnostics.redaction import Redactor
from dfs.system import contexts


@pytest.fixture
def doctor(tmp_path, monkeypatch, capsys):
    """Runs the command on a machine with no cluster, no mounts and no programs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("DFS_CLUSTER", raising=False)
    monkeypatch.setattr(contexts, "MACHINE_FILE", tmp_path / "missing")
    monkeypatch.setattr(local_checks, "mounts", list)

    def call(*words):
        status = run(["doctor", "--json", *words])
        return status, {c["name"]: c for c in json.loads(capsys.readouterr().out)["local"]}

    return call


def test_a_machine_without_cluster_and_fuse_gets_warnings_with_remedies(doctor, monkeypatch):
    monkeypatch.setattr("resource.getrlimit", lambda _: (256, 256))
    status, checks = doctor()
    assert status == 1
    assert {name for name, c in checks.items() if c["remedy"]} == {"cluster", "fuse", "file-limit"}


@pytest.mark.parametrize("content", [None, b"", b"{", b"\xff\0\x01"])
def test_a_missing_or_damaged_cluster_file_is_an_error(doctor, tmp_path, content):
    if content is not None:
        (tmp_path / "cluster.json").write_bytes(content)
    status, checks = doctor("--cluster", ".")
    assert (status, checks["cluster"]["severity"]) == (2, "ERROR")


def test_configuration_errors_and_exposed_keys_are_named(doctor, tmp_path, monkeypatch):
    (tmp_path / "key").touch()
    (tmp_path / "key").chmod(0o644)
    (tmp_path / "c.toml").write_text(f'[volume.v]\ncach = 1\nkey-file = "{tmp_path}/key"\n')
    monkeypatch.setenv("DFS_CONFIG", "c.toml")
    status, checks = doctor()
    assert status == 2
    assert "line 2" in checks["config"]["details"][0]
    assert checks["secrets"]["details"] == [f"{tmp_path}/key is open to all users (mode 644)"]


def test_text_output_escapes_control_characters(doctor, capsys):
    assert run(["doctor", "--cluster", "a\x1b]0;b"]) == 2
    assert "cannot connect with a\\x1b]0;b" in capsys.readouterr().out


def test_a_bundle_replaces_nothing_and_its_failure_is_an_error(doctor, tmp_path):
    (tmp_path / "mine").write_text("kept")
    assert run(["doctor", "--bundle", "mine"]) == 2
    assert (tmp_path / "mine").read_text() == "kept"
    assert doctor("--bundle", "absent/b.tar")[0] == 2


def test_logs_are_bounded_and_only_regular_files_are_read(doctor, tmp_path, monkeypatch):
    monkeypatch.setattr(bundle, "LOG_BYTES", 20)
    monkeypatch.setattr(bundle, "LOG_FILES", 4)
    logs = tmp_path / "log"
    logs.mkdir()
    (logs / "mount-long.log").write_text("a line of text\n" * 100 + "end\n")
    (logs / "mount-link.log").symlink_to("mount-long.log")
    (logs / "mount-directory.log").mkdir()
    os.mkfifo(logs / "mount-pipe.log")
    (logs / "mount-old.log").touch()
    os.utime(logs / "mount-old.log", (1, 1))
    doctor("--cluster", ".", "--bundle", "b.tgz")
    with tarfile.open("b.tgz", "r:gz") as archive:
        (name,) = (name for name in archive.getnames() if "/logs/" in name)
        assert archive.extractfile(name).read() == b"a line of text\nend\n"
        missing = json.load(archive.extractfile("dfs-bundle/missing.json"))
    assert {f"logs/mount-{x}.log" for x in ("link", "directory", "pipe", "old")} < missing.keys()


def test_redaction_sees_through_json_escapes_and_shortened_logs():
    redactor = Redactor(['pä"ss word', "1"])
    assert redactor.value({"a": ('is pä"ss word 1',)}) == {"a": ["is [redacted] 1"]}
    assert redactor.text("QUJD+/\nREVG\n-----END PRIVATE KEY-----\nnext") == "[redacted]\nnext"
    ordinary = f"chunk {'ab' * 32} at tcp://10.0.0.1:7402: [Errno 5] failed"
    assert redactor.text(ordinary) == ordinary


@pytest.mark.parametrize(
    ("release", "status"),
    [("5.4.0-9", "WARNING"), ("5.13.19", "WARNING"), ("5.14.0-570.el9", "OK"), ("6.1-rc2", "OK")],
)
def test_kernel_releases_compare_as_numbers(release, status):
    assert local_checks.check_kernel(release).status == status


def test_neither_latency_nor_one_wrong_node_counts_against_the_local_clock():
    assert [least_skew(10e9, theirs, 30e9) for theirs in (3e9, 29e9, 90e9)] == [7, 0, -60]
    assert check_clock([0, 0, 500]).status == check_clock([0, -500]).status == "OK"
    assert "60 s behind" in check_clock([-60, -60, 0]).summary
    assert check_clock([]).status == "SKIPPED"
