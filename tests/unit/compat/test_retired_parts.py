"""Released functions and classes that dfs no longer uses still work under their released names."""

import os
import signal
import stat
from pkgutil import resolve_name

import pytest
import trio
import trio.testing

from dfs.errors import InvalidArgument


@pytest.mark.parametrize("wrong", [{"mode": "w"}, {"nonce": b"short"}, {"name": "x" * 257}])
def test_check_open_refuses_each_wrong_argument(wrong):
    check_open = resolve_name("metadata.requests:check_open")
    valid = {"mode": "rwx", "nonce": bytes(16), "name": "x" * 256}
    check_open(**valid)
    with pytest.raises(InvalidArgument):
        check_open(**valid | wrong)


@pytest.mark.needs("pyfuse3")
def test_a_bare_entry_has_a_type_and_no_node_id():
    entry = resolve_name("fuse.bare:BareEntry")().fill(7, stat.S_IFDIR >> 12)
    assert (entry.st_ino, entry.st_mode) == (0, stat.S_IFDIR)


@pytest.mark.realtime
@pytest.mark.needs("pyfuse3")
async def test_one_worker_listens_until_it_passes_the_role_on():
    import pyfuse3

    async def work():
        assert await pyfuse3._wait_fuse_readable()
        requests.append(os.read(device, 1))
        listener.pass_on()

    requests = []
    original = pyfuse3._wait_fuse_readable
    device, kernel = os.pipe()
    with os.fdopen(device, "rb"), os.fdopen(kernel, "wb"), trio.fail_after(10):
        with resolve_name("fuse.listen:listening")(device) as listener:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(work)
                nursery.start_soon(work)
                await trio.testing.wait_all_tasks_blocked()
                assert listener.statistics()["resting"] == 1
                os.write(kernel, b"ab")
            assert signal.getitimer(signal.ITIMER_REAL) != (0, 0)
        assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)
        assert requests == [b"a", b"b"]

        plain = resolve_name("fuse.listen:Listener")(device)
        undo = resolve_name("fuse.listen:install")(plain)
        installed = pyfuse3._wait_fuse_readable
        undo()
    assert installed == plain.wait
    assert pyfuse3._wait_fuse_readable is original


@pytest.mark.realtime
async def test_serve_at_answers_at_a_path(tmp_path, monkeypatch):
    async def greet(_body):
        return {}

    monkeypatch.chdir(tmp_path)  # The path of a socket must be short.
    path = (tmp_path / "socket").relative_to(tmp_path)
    async with trio.open_nursery() as nursery:
        await nursery.start(
            resolve_name("dfs.mountservice.service:serve_at"), path, {("GET", "/"): greet}
        )
        async with await trio.open_unix_socket(path) as stream:
            await stream.send_all(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
        nursery.cancel_scope.cancel()
