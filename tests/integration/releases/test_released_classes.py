"""Classes of release 0.3 that now share an implementation keep their arguments and errors."""

import pytest
import trio
import trio.testing
from dfs.cli.streams import FileSink
from dfs.metadata.leader.waiter import AnswerCallback, AnswerWaiter

from dfs.fsspec.pool import VolumePool
from dfs.s3.errors import S3Error
from dfs.s3.http import HttpConnection


@pytest.mark.parametrize(("whole", "content"), [(True, b"new"), (False, b"old")])
async def test_file_sink_replaces_its_file_only_with_a_whole_stream(tmp_path, whole, content):
    (tmp_path / "stream").write_bytes(b"old")
    sink = FileSink(path=tmp_path / "stream")
    await sink.write([b"new"])
    assert (sink.full, sink.lasting) == (False, False)
    sink.close(whole=whole)
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [content]


async def test_answer_receivers_keep_the_first_outcome():
    waiter, calls = AnswerWaiter(), []
    assert waiter.outcome is None
    for receiver in (waiter, AnswerCallback(fn=calls.append)):
        receiver.set(outcome=1)
        receiver.set(outcome=2)
    assert (waiter.outcome, await waiter.wait(), calls) == (1, 1, [1])


async def test_volume_pool_closes_without_an_argument():
    async with trio.open_nursery() as nursery:
        assert VolumePool(nursery).close() is None


async def test_http_connection_raises_s3_errors():
    client, server = trio.testing.memory_stream_pair()
    await client.send_all(b"not HTTP\r\n\r\n")
    with pytest.raises(S3Error) as raised:
        await HttpConnection(server, "peer").next_request()
    assert raised.value.code == "InvalidRequest"
