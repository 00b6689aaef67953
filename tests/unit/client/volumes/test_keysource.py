"""Keys as users supply them, and clients that refuse to fall back to plain text."""

import traceback
from random import Random

import pytest

from dfs.client import encryption, opening
from dfs.client.encryption import new_key, unwrap, wrap
from dfs.client.opening import open_volume
from dfs.client.registry import open_registry
from dfs.client.session.session import open_session
from dfs.client.volumes import keysource
from dfs.client.volumes.keysource import canonical, read_secret, shell_syntax
from dfs.errors import ConfigError, Forbidden
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import items

KEY = bytes(range(32))
PHRASE = "my café\nsecond line"
SAVED = [
    f"{PHRASE} \n\n".encode(),
    f"\ufeff{PHRASE}\n".replace("\n", "\r\n").encode(),
    f"{PHRASE}\r\n".encode("utf-16"),
    f"\ufeff{PHRASE}\n".encode("utf-16-be"),
    f"{PHRASE}\u00a0".replace("é", "e\u0301").encode(),
]


@pytest.fixture(autouse=True)
def cheap(monkeypatch):
    monkeypatch.setattr(encryption, "_COST", 8)
    for name in ("DFS_KEY_FILE", "DFS_KEY_COMMAND", "DFS_REQUIRE_ENCRYPTION"):
        monkeypatch.delenv(name, raising=False)


def wrapped_as_given(secret, monkeypatch):
    """The SECRET item as 7bc1a43 made it of a key file."""
    with monkeypatch.context() as patch:
        patch.setattr(encryption, "canonical", bytes.strip)
        return wrap(KEY, secret)


@pytest.mark.parametrize("saved", SAVED)
def test_a_passphrase_is_the_same_however_its_file_was_saved(saved, monkeypatch):
    assert unwrap(wrap(KEY, PHRASE.encode()), saved) == KEY
    assert unwrap(wrap(KEY, saved), PHRASE.encode()) == KEY
    assert unwrap(wrapped_as_given(saved, monkeypatch), saved) == KEY
    with pytest.raises(Forbidden):
        unwrap(wrap(KEY, b"my cafe\nsecond line"), saved)


def test_binary_key_files_keep_their_meaning():
    random = Random(1)
    for _ in range(5000):
        secret = random.randbytes(32)
        assert canonical(secret) == secret.strip()


@pytest.mark.parametrize(
    ("command", "found"),
    [
        ("echo $PASS", "$"),
        ('printf %s "${PASS}"', "$"),
        ("echo `cat key`", "`"),
        ("echo $(cat key)", "$"),
        ("pass show vault|head -1", "|"),
        ("echo a && cat key", "&"),
        ("echo a; cat key", ";"),
        ("cat key 2>/dev/null", ">"),
        ("base64 -d <key", "<"),
        ("cat ~/key", "~"),
        ("sh script $PASS", "$"),
        ("sh -c 'cat key' | tr a b", "|"),
        ("cat /etc/key", ""),
        ("echo 'pa$word|x' \\$a \"\\$b;\"", ""),
        ("curl https://keys.example/get?a=1&b=2", ""),
        ('/bin/bash -ec "echo $PASS | base64"', ""),
        ("ssh keys cat ~/vault.key", ""),
    ],
)
def test_shell_syntax_in_a_key_command_is_recognised(command, found):
    assert shell_syntax(command) == found


def test_a_command_for_a_shell_makes_no_new_key_but_opens_an_old_volume(monkeypatch):
    monkeypatch.setenv("PASS", "real")
    monkeypatch.setenv("DFS_KEY_COMMAND", "echo $PASS")
    with pytest.raises(ConfigError, match="without a shell"):
        new_key()
    assert unwrap(wrapped_as_given(b"$PASS\n", monkeypatch), read_secret()) == KEY
    monkeypatch.setenv("DFS_KEY_COMMAND", "sh -c 'echo $PASS'\r")
    assert unwrap(new_key(), b"real")


@pytest.mark.parametrize(
    ("program", "cause"),
    [("false", "status 1"), ("sh -c 'exec sleep 60'", "did not finish"), ("/no/such", "be run")],
)
def test_a_failed_key_command_does_not_reveal_its_arguments(program, cause, monkeypatch):
    if cause == "did not finish":
        monkeypatch.setattr(keysource, "COMMAND_TIMEOUT", 0.01)
    monkeypatch.setenv("DFS_KEY_COMMAND", f"{program} --token=hunter2")
    with pytest.raises(ConfigError, match=cause) as raised:
        read_secret()
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def test_a_key_file_with_only_a_byte_order_mark_is_empty(monkeypatch, tmp_path):
    (tmp_path / "key").write_bytes("\r\n".encode("utf-16"))
    monkeypatch.setenv("DFS_KEY_FILE", f"{tmp_path}/key\r")
    with pytest.raises(ConfigError, match="the key is empty"):
        new_key()


async def test_a_volume_without_its_key_item_is_not_written_in_plain_text(monkeypatch):
    async def opens(name, **options):
        try:
            async with open_volume(cluster, name, watch=False, **options):
                return True
        except Forbidden:
            return False

    monkeypatch.setenv("DFS_KEY_COMMAND", "echo phrase")
    async with make_whole_cluster(Random(1)) as world:
        cluster = world.connect("client")
        async with open_registry(cluster) as volumes:
            await volumes.create("plain")
            info = await volumes.create("vault", {"secret": new_key()})
        async with open_session(cluster, info.volume_id) as session:
            await session.transact(lambda txn: txn.delete(items.SECRET_KEY))
        assert not await opens("vault")
        assert await opens("plain")
        assert not await opens("plain", require_encryption=True)
        monkeypatch.setenv(opening.REQUIRE_ENCRYPTION, "1")
        assert not await opens("plain")
