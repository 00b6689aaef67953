"""Oversized and endless input is refused with its name, and other errors name the right file."""

import errno
import io
import os
import sys
import tempfile
from pathlib import Path

import pytest

from dfs.admin.local import ManagedProcess
from dfs.admin.membership.spec import read_layout
from dfs.base.sizes import parse_bytes, parse_number
from dfs.cli.runner import run
from dfs.client.connect import ClusterRef
from dfs.client.keys import json_lines
from dfs.client.keys.import_copy import rereadable
from dfs.client.keys.import_plan import plan_import
from dfs.client.transfer.exclusions import pattern_lines
from dfs.client.volumes import keysource
from dfs.daemon.datadir import read_map
from dfs.errors import ConfigError, Corrupt, DiskFull, InvalidArgument
from dfs.system import configfile, inputs, usertext
from dfs.system.network.listen_options import load_tls

LONG = "9" * 5000
ALIASES = "a0: &a0 [x]\n" + "".join(f"a{i + 1}: &a{i + 1} [*a{i}, *a{i}]\n" for i in range(40))
READERS = {
    "cluster": ClusterRef.load,
    "config": configfile.read,
    "layout": read_layout,
    "map": read_map,
    "key": keysource.read_file,
    "credential": usertext.read_pem,
    "certificate": lambda path: load_tls(path, None),
    "pid": lambda path: ManagedProcess("mount", path, (), path).pid(),
}


def test_the_limit_is_exact_and_the_reader_stops_one_byte_after_it():
    limit = inputs.InputLimit("a note", 1024, "shorten it")
    trickle = io.BytesIO(bytes(1024))
    assert inputs.read_stream(lambda _: trickle.read(1), "f", limit) == bytes(1024)
    large = io.BytesIO(bytes(5000))
    with pytest.raises(ConfigError, match="f is larger than 1 KiB, the limit for a note: shorten"):
        inputs.read_open(large, "f", limit)
    assert large.tell() == 1025


def test_a_pipe_is_read_like_a_file():
    reader, writer = os.pipe()
    os.write(writer, b"[mount]\nhard = true\n")
    os.close(writer)
    with os.fdopen(reader):
        assert configfile.read(Path(f"/dev/fd/{reader}")).table("mount") == {"hard": True}


@pytest.mark.parametrize("kind", READERS)
def test_an_oversized_file_is_refused(kind, tmp_path):
    with (tmp_path / "big").open("wb") as file:
        file.truncate(65 << 20)
    with pytest.raises(ConfigError, match=r"big is larger than \d+ .iB, the limit for"):
        READERS[kind](tmp_path / "big")


def test_an_endless_key_command_is_ended(monkeypatch):
    monkeypatch.setattr(inputs, "KEY", inputs.KEY._replace(size=1024))
    monkeypatch.setenv("DFS_KEY_COMMAND", "yes")
    with pytest.raises(ConfigError, match="the output of DFS_KEY_COMMAND is larger"):
        keysource.read_secret()


@pytest.mark.parametrize(
    ("kind", "text", "problem"),
    [
        ("cluster", "[" * 1_000_000, "nested too deeply"),
        ("cluster", "{" + " " * 300_000 + "x", "damaged"),
        ("config", "a = " + "[" * 5000, "nested too deeply"),
        ("config", "a." * 5000 + "a = 1", "nested too deeply"),
        ("config", f"a = {LONG}", "digits"),
        ("config", f"a = 0x{LONG}", "digits"),
        ("layout", ALIASES, "expands to more than"),
        ("layout", f"nodes: [{{name: a, number: {LONG}}}]", "digits"),
        ("layout", f"nodes: [{{name: a, chunk_addr: 'a:{LONG}'}}]", "HOST:PORT"),
    ],
    ids=lambda text: text[:8],
)
def test_a_small_document_that_is_costly_to_parse_is_refused(kind, text, problem, tmp_path):
    (tmp_path / "f").write_text(text)
    with pytest.raises(ConfigError, match=problem):
        READERS[kind](tmp_path / "f")


@pytest.mark.parametrize("parse", [parse_bytes, parse_number])
def test_a_huge_number_is_refused(parse):
    with pytest.raises(InvalidArgument):
        parse(LONG)


@pytest.mark.parametrize(
    ("piece", "problem"),
    [
        (b"y\n", "not JSON"),
        (b"\0", "1000 characters"),
        (b"\n", "blank lines"),
        (b"{\n", "100 lines"),
        (b'{"key": "k", "value": [' + b"1," * 100 + b"1]}\n", "100 parts"),
        (b'{"key": "k", "value": "' + b'\\",' * 200 + b'"}\n', "repeats the key"),
    ],
    ids=range(6),
)
def test_an_import_stops_copying_at_the_first_invalid_line(piece, problem, monkeypatch):
    for name, limit in {"MAX_LINE": 1000, "MAX_BLANK": 100, "MAX_PARTS": 100}.items():
        monkeypatch.setattr(json_lines, name, limit)
    source = io.BytesIO(piece * (1_000_000 // len(piece)))
    with rereadable(source) as copy, pytest.raises((Corrupt, InvalidArgument), match=problem):
        plan_import(copy, [])
    assert source.tell() < 500_000


def test_the_second_pass_of_an_import_sees_only_what_the_first_has_verified():
    content = os.urandom(300_000)
    source = io.BytesIO(content)
    with rereadable(source) as copy:
        assert copy.read() == content
        source.seek(0)
        copy.seek(0)
        assert copy.read() == content


def test_a_full_disk_is_blamed_on_the_temporary_copy(monkeypatch):
    class Full(io.BytesIO):
        def write(self, _data):
            raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: Full())
    with rereadable(io.BytesIO(b"x")) as copy, pytest.raises(DiskFull, match=r"copy.*TMPDIR"):
        copy.read()


def test_an_error_without_a_file_is_not_blamed_on_standard_output(monkeypatch, capsys):
    def fail(*_args, **_options):
        raise OSError(errno.EFBIG, "")

    monkeypatch.setattr("dfs.cli.cluster.plan.show_plan", fail)
    assert run(["cluster", "plan", "--nodes", "1"]) == 1
    assert capsys.readouterr().err.startswith("dfs: cannot write a local file: File too large; ")


@pytest.mark.parametrize("whole", [True, False])
def test_a_pause_in_a_non_blocking_pipe_is_not_its_end(whole):
    reader, writer = os.pipe2(os.O_NONBLOCK)

    class Pausing(io.BufferedReader):
        def read1(self, size):
            piece = super().read1(size)
            if not piece and not sender.closed:
                sender.write(b"second")
                sender.close()
            return piece

    with io.FileIO(writer, "w") as sender, Pausing(io.FileIO(reader)) as file:
        sender.write(b"first ")
        with rereadable(file) as copy:
            found = inputs.read_open(file, "f", inputs.KEY) if whole else copy.read()
    assert found == b"first second"


@pytest.mark.parametrize("command", ["kv import -", "sync --exclude-from - a v:/"])
def test_closed_standard_input_is_reported(command, monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", None)
    assert run(command.split()) == 1
    assert "standard input is closed" in capsys.readouterr().err


@pytest.mark.parametrize("piece", [b"a\n", b"a\r", b"?"])
def test_patterns_that_are_costly_to_compile_are_refused(piece):
    with pytest.raises(InvalidArgument, match="has more than"):
        pattern_lines(piece * 100_001, "f")
