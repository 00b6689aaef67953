"""Backups with real processes: the restore drill of the manual, and an interrupted pipe."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

MANUAL = Path(__file__).parents[3] / "docs" / "backup.md"


@pytest.fixture(scope="module")
def photos(shared_cluster, tmp_path_factory):
    """Some files, which are in the volume `photos` and its snapshot `backup-1`."""
    cluster = shared_cluster
    cluster.dfs("volume", "create", "photos")
    source = tmp_path_factory.mktemp("photos") / "source"
    source.mkdir()
    for number in range(300):
        (source / f"small{number}").write_text(f"{number}\n" * 20)
    for number in range(3):
        (source / f"large{number}").write_bytes(
            bytes([number]) * 100 + Path(sys.executable).read_bytes()
        )
    cluster.dfs("put", "-r", source, "photos:/")
    cluster.dfs("snapshot", "create", "photos", "backup-1")
    return source


def drill():
    """The manual's commands that verify, restore, check and delete a full backup."""
    commands = re.findall(r"\$ (dfs (?:receive|fsck|volume delete) .*)", MANUAL.read_text())
    return [command for command in commands if "photos-2" not in command]


@pytest.mark.full
def test_the_restore_drill_of_the_manual_works(shared_cluster, photos, tmp_path):
    cluster, bucket = shared_cluster, tmp_path / "bucket"

    def send():
        options = ("--snapshot", "backup-1", "--part-size", "100K", "--json")
        return json.loads(cluster.dfs("send", "photos", "-o", f"{bucket}/", *options).stdout)

    sent = send()
    parts = sorted(bucket.iterdir())
    assert len(parts) > 1
    parts[-1].write_bytes(parts[-1].read_bytes()[:-1])  # as if it had been cut off
    assert "is truncated" in cluster.refused("receive", "restored", "-i", bucket)
    assert "not received completely" in cluster.refused("ls", "restored:/")
    again = send()
    assert again["root"] == sent["root"]
    assert again["chunks"] < sent["chunks"]
    commands = drill()
    assert len(commands) == 4
    for line in commands:
        words = line.replace("/mnt/backup/photos-1/", str(bucket)).split()
        assert words.pop(0) == "dfs"
        if "delete" in words:  # check the restored data before it is deleted
            cluster.dfs("get", "-r", "restored:/source", tmp_path / "restored")
            subprocess.run(["diff", "-r", photos, tmp_path / "restored"], check=True)
        cluster.dfs(*words)
    assert "restored" not in cluster.dfs("volume", "list").stdout


@pytest.mark.full
def test_a_partly_received_volume_can_be_deleted(shared_cluster, photos, tmp_path):
    cluster, stream = shared_cluster, tmp_path / "stream"
    cluster.dfs("send", "photos", "-o", stream)
    stream.write_bytes(stream.read_bytes()[:-1])
    cluster.refused("receive", "part", "-i", stream)
    assert "deleted volume part" in cluster.dfs("volume", "delete", "part", input="y\n").stdout


@pytest.mark.full
def test_data_after_the_first_stream_is_reported(shared_cluster, photos, tmp_path):
    cluster, stream = shared_cluster, tmp_path / "stream"
    cluster.dfs("send", "photos", "--snapshot", "backup-1", "-o", stream)
    two = stream.read_bytes() * 2
    done = cluster.dfs("receive", "first", input=two, text=False, check=False)
    assert done.returncode == 1
    assert b"dfs: the input has more data after the stream of volume first: " in done.stderr
    assert b"source" in cluster.dfs("ls", "first:/", text=False).stdout


def test_an_interrupted_pipe_resumes_with_the_command_of_the_manual(
    shared_cluster, photos, tmp_path
):
    cluster, stream = shared_cluster, tmp_path / "stream"
    cluster.dfs("send", "photos", "--snapshot", "backup-1", "-o", stream)
    command = [sys.executable, "-m", "dfs.cli.main"]
    with subprocess.Popen(
        [*command, "receive", "copy"], env=cluster.env, stdin=subprocess.PIPE
    ) as one:
        one.stdin.write(stream.read_bytes()[:-1000])
        one.stdin.flush()
        while not cluster.dfs("receive", "--token", "copy").stdout.strip():
            assert one.poll() is None
        one.terminate()
        assert one.wait(timeout=30) == 143
    line = re.search(r"dfs send photos .*--resume .*", MANUAL.read_text())[0]
    line = line.replace("ssh backup ", "").replace("receive photos", "receive copy")
    line = line.replace("--token photos", "--token copy").replace("dfs ", f"{' '.join(command)} ")
    result = subprocess.run(
        ["bash", "-c", f"set -o pipefail; {line}"],
        env=cluster.env,
        capture_output=True,
        text=True,
        check=True,
    )
    assert "received volume copy" in result.stdout
    cluster.dfs("get", "-r", "copy:/source", tmp_path / "restored")
    subprocess.run(["diff", "-r", photos, tmp_path / "restored"], check=True)
