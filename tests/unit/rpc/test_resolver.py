"""Host names stay usable while the name server is down."""

import socket
import threading

import pytest
import trio

from dfs.rpc import known_addresses, resolver


@pytest.mark.realtime
async def test_the_last_answer_outlives_the_name_server_but_not_the_name(monkeypatch):
    silent = threading.Event()
    replies = ["127.0.0.2", "127.0.0.3", socket.EAI_AGAIN, socket.EAI_NONAME, socket.EAI_AGAIN]

    def getaddrinfo(_host, port, *more, **_):
        if more and more[-1] & socket.AI_NUMERICHOST:
            raise socket.gaierror(socket.EAI_NONAME, "not an address")
        reply = replies.pop(0) if replies else silent.wait() and socket.EAI_AGAIN
        if isinstance(reply, int):
            raise socket.gaierror(reply, "failed")
        return [(socket.AF_INET, 0, 0, "", (reply, port))]

    async def address():
        return (await resolver.resolve_host("daemon", 1))[0][-1][0]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(resolver, "_answers", {})
    monkeypatch.setattr(resolver, "REFRESH_TIMEOUT", 60)
    assert [await address() for _ in range(3)] == ["127.0.0.2", "127.0.0.3", "127.0.0.3"]
    for _ in range(2):
        with pytest.raises(socket.gaierror):
            await address()
    replies.append("127.0.0.4")
    monkeypatch.setattr(resolver, "REFRESH_TIMEOUT", 0.05)
    try:
        assert [await address() for _ in range(2)] == ["127.0.0.4"] * 2
    finally:
        silent.set()


@pytest.mark.realtime
async def test_a_new_process_has_the_last_answer_of_its_machine(monkeypatch, tmp_path):
    real = socket.getaddrinfo

    async def in_new_process(reply):
        def getaddrinfo(host, port, *more, **_):
            if more and more[-1] & socket.AI_NUMERICHOST:
                return real(host, port, *more)
            if isinstance(reply, int):
                raise socket.gaierror(reply, "failed")
            return real(reply, port, type=socket.SOCK_STREAM)

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        monkeypatch.setattr(resolver, "_answers", {})
        return (await resolver.resolve_host("daemon", 1))[0][-1][:2]

    monkeypatch.setattr(resolver, "REFRESH_TIMEOUT", 60)
    monkeypatch.setenv(known_addresses.VARIABLE, "")
    assert known_addresses.share_beside(tmp_path / "mounts.sock")
    for address in "127.0.0.2", "::1":
        assert await in_new_process(address) == (address, 1)
        assert await in_new_process(socket.EAI_AGAIN) == (address, 1)
    for error in socket.EAI_NONAME, socket.EAI_AGAIN:
        with pytest.raises(socket.gaierror):
            await in_new_process(error)


@pytest.mark.realtime
async def test_a_silent_name_server_occupies_one_thread_and_no_shared_one(monkeypatch):
    silent, asked = threading.Event(), []
    monkeypatch.setattr(resolver, "_refresh", lambda *name: asked.append(name) or silent.wait())
    monkeypatch.setattr(resolver, "_answers", {("daemon", 1): ["known"]})
    monkeypatch.setattr(resolver, "REFRESH_TIMEOUT", 0.02)
    try:
        for _ in range(5):
            assert await resolver.resolve_host("daemon", 1) == ["known"]
        assert not trio.to_thread.current_default_thread_limiter().borrowed_tokens
        assert len(asked) <= 1
    finally:
        silent.set()
