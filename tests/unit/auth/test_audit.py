"""The records of the audit log."""

import contextlib
import json
import os

import pytest

from dfs.auth.audit import AuditLog
from dfs.auth.audit_file import AuditFile
from dfs.auth.credentials import NODE, OPERATOR
from dfs.base.clock import SystemClock
from dfs.base.ids import CLUSTER_SPACE, USER_SPACE
from dfs.errors import ConfigError, InUse
from dfs.volume import entries
from tests.unit.rpc.support import refusal, serving

pytestmark = pytest.mark.realtime
VOLUME = bytes(16)


@pytest.fixture
def log():
    """Make an audit log that is closed in the end."""
    with contextlib.ExitStack() as stack:

        def make(path, **kw):
            audit = AuditLog(path, SystemClock(), **kw)
            stack.callback(audit.close)
            return audit

        yield make


def lines(path):
    found = [json.loads(line) for line in path.read_text().splitlines()]
    for line in found:
        assert line.pop("time").endswith("Z")
        assert line.pop("from").startswith("client@127.0.0.1:")
    return found


async def test_changes_and_refusals_are_written_once_and_without_values(
    credential, elsewhere, log, tmp_path
):
    path = tmp_path / "audit.log"
    audit = log(path)
    answer = dict.fromkeys(
        ("vol.delete", "vol.open", "kv.put", "jrnl.genesis", "gc.round", "ping"),
        lambda *_: ((), b""),
    )
    genesis = entries.encode(entries.GENESIS, 1, {"name": "photos"}, 1, (1, 2, 3))
    async with serving(credential(NODE, "a1"), answer, audit=audit) as (_, address, client, _):
        operator, node = [await client(credential(k, "x")) for k in (OPERATOR, NODE)]
        for method, args in (
            ("ping", ()),
            ("vol.open", (VOLUME, "rw", VOLUME, "a mount")),
            ("kv.put", (USER_SPACE, b"k", b"secret", None, {})),
            ("kv.put", (CLUSTER_SPACE, b"user/bob", b"secret", None, {})),
            ("vol.delete", (VOLUME, True, "me")),
        ):
            await operator.call(address, method, args, timeout=5)
        await node.call(address, "vol.delete", (VOLUME, True, "me", 1), timeout=5)  # passed on
        await node.call(address, "jrnl.genesis", (VOLUME, genesis), timeout=5)
        await refusal(operator, address, "gc.round", (1,))
    assert lines(path) == [
        {"who": "operator x", "did": "kv.put", "key": "user/bob"},
        {"who": "operator x", "did": "vol.delete", "volume": VOLUME.hex()},
        {"who": "node x", "did": "jrnl.genesis", "volume": VOLUME.hex(), "name": "photos"},
        {"who": "operator x", "refused": "gc.round"},
    ]
    assert path.stat().st_mode & 0o77 == 0


async def test_local_callers_are_identified_by_the_kernel_and_a_rotated_log_is_reopened(
    log, tmp_path
):
    path = tmp_path / "audit.log"
    audit = log(path, opens=True)
    answer = {"vol.open": lambda *_: ((), b"")}
    async with serving(None, answer, audit=audit) as (_, address, client, _):
        endpoint = await client(None)
        for name in ("one\n{", "two"):
            await endpoint.call(address, "vol.open", (VOLUME, "ro", VOLUME, name), timeout=5)
            opened = {"did": "vol.open", "volume": VOLUME.hex(), "mode": "ro", "name": name}
            assert lines(path) == [{"who": f"uid {os.geteuid()}", **opened}]
            path.rename(tmp_path / "audit.log.1")


def test_audit_write_failure_is_reported(tmp_path):
    with pytest.raises(ConfigError, match=r"audit log .*absent.* cannot be written"):
        AuditLog(tmp_path / "absent" / "audit.log", SystemClock())


async def test_a_client_cannot_pass_its_request_off_as_forwarded(
    credential, elsewhere, log, tmp_path
):
    path = tmp_path / "audit.log"

    def refuse(*_):
        raise InUse("the text of an error may quote a secret")

    answer = {"vol.delete": refuse}
    async with serving(credential(NODE, "a1"), answer, audit=log(path)) as (_, address, client, _):
        operator = await client(credential(OPERATOR, "x"))
        with pytest.raises(InUse):
            await operator.call(address, "vol.delete", (VOLUME, True, "me", 1), timeout=5)
    subject = {"who": "operator x", "volume": VOLUME.hex()}
    assert lines(path) == [
        {**subject, "did": "vol.delete"},
        {**subject, "failed": "vol.delete", "error": "InUse"},
    ]


def test_no_text_breaks_a_line_or_controls_a_terminal(log, tmp_path):
    name = '한글"\n{"who": "x"}\u2028\x85\x9b\u202e\udc80%s'
    log(tmp_path / "log").write("user a", "client@127.0.0.1:1", {"name": name, "key": b"\xff\n"})
    text = (tmp_path / "log").read_text()
    assert text[:-1].isprintable()
    assert "한글" in text
    assert lines(tmp_path / "log") == [{"who": "user a", "name": name, "key": "\\xff\n"}]


def test_a_pipe_gets_each_line_and_no_end_of_file(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as reader:
        file = AuditFile(pipe)
        file.append("first")
        assert reader.read(100) == b"first\n"
        assert reader.read(100) is None  # The end of the file would be b"".
        for _ in range(100):  # A reader that falls behind must not block the program.
            file.append("x" * 1000)
        assert "temporarily unavailable" in file.problem()
    file.append("last")
    assert "Broken pipe" in file.problem()


def test_a_rotated_log_is_private_too(log, tmp_path):
    audit = log(path := tmp_path / "audit.log")
    path.rename(tmp_path / "audit.log.1")
    audit.refused("user ann", "client", "ping")
    assert (path.stat().st_mode & 0o777, json.loads(path.read_text())["refused"]) == (0o600, "ping")


def test_a_line_that_does_not_fit_is_reported_and_spoils_no_other(log, tmp_path, caplog):
    audit = log(path := tmp_path / "audit.log")
    path.unlink()
    path.symlink_to("/dev/full")
    audit.refused("user ann", "client", "first")
    assert "No space left" in audit.file.problem()
    assert '"refused": "first"' in caplog.text
    path.unlink()
    path.write_text('{"torn')
    audit.refused("user ann", "client", "second")
    assert json.loads(path.read_text().splitlines()[1])["refused"] == "second"
    assert not audit.file.problem()
