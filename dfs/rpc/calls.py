"""Sends and serves the methods of `dfs.wire.methods`, with named requests and replies.

    reply, data = await calls.call(rpc, address, chunk_rpc.GET, request, timeout=5)
    handlers = dict([calls.serve(chunk_rpc.GET, self._get)])

The `Rpc` below these functions carries a name and plain tuples, and knows no declarations.
"""

from collections.abc import Awaitable, Callable, Generator
from math import inf

from dfs.env import (
    Answer,
    Buffer,
    Buffers,
    Deferred,
    Forwarded,
    Handler,
    HandlerResult,
    MethodHandler,
    Priority,
    RequestContext,
    Rpc,
    Transfer,
    TransferProgress,
)
from dfs.errors import DfsError, RemoteProtocolError
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method


class _UnobservedTransfer:
    """Stands for a request that the `Rpc` can neither observe nor cancel."""

    def progress(self) -> TransferProgress:
        return TransferProgress(sent=0, received=0, silence=inf)

    def extend(self, seconds: float) -> None:
        """Leave the request to its timeout."""

    def cancel(self) -> None:
        """Leave the request to its timeout."""


_UNOBSERVED = _UnobservedTransfer()


async def call[RequestT: WireTuple, ReplyT: WireTuple](
    rpc: Rpc,
    to: str,
    method: Method[RequestT, ReplyT],
    request: RequestT,
    data: Buffers = b"",
    *,
    timeout: float,
    priority: int = Priority.NORMAL,
    epoch: int = 0,
) -> tuple[ReplyT, Buffer]:
    """Send a request, and return the reply and its payload. The errors are those of `Rpc.call`."""
    args = method.request.encode(request) if method.request.may_shorten else request
    fields, payload = await rpc.call(
        to, method.name, args, data, timeout=timeout, priority=priority, epoch=epoch
    )
    return method.reply.decode(fields), payload


def call_with_callback[RequestT: WireTuple, ReplyT: WireTuple](
    rpc: Rpc,
    to: str,
    method: Method[RequestT, ReplyT],
    request: RequestT,
    data: Buffers = b"",
    *,
    timeout: float,
    on_reply: Callable[[tuple[ReplyT, Buffer] | DfsError], None],
    priority: int = Priority.NORMAL,
    epoch: int = 0,
) -> Transfer:
    """Send a request and return at once; see `Rpc.request`."""

    # Annotations of a nested function are evaluated in each call, unless they are strings.
    def answered(answer: tuple[object, Buffer] | DfsError) -> None:
        if isinstance(answer, DfsError):
            on_reply(answer)
            return
        fields, payload = answer
        try:
            reply = method.reply.decode(fields)
        except RemoteProtocolError as e:
            on_reply(e)
        else:
            on_reply((reply, payload))

    args = method.request.encode(request) if method.request.may_shorten else request
    transfer = rpc.request(
        to,
        method.name,
        args,
        data,
        timeout=timeout,
        on_reply=answered,
        priority=priority,
        epoch=epoch,
    )
    return transfer or _UNOBSERVED


def notify[RequestT: WireTuple, ReplyT: WireTuple](
    rpc: Rpc,
    to: str,
    method: Method[RequestT, ReplyT],
    request: RequestT,
    *,
    priority: int = Priority.HIGH,
    epoch: int = 0,
) -> None:
    """Send a one-way message; see `Rpc.cast`."""
    args = method.request.encode(request) if method.request.may_shorten else request
    rpc.cast(to, method.name, args, priority=priority, epoch=epoch)


async def forward[RequestT: WireTuple, ReplyT: WireTuple](
    rpc: Rpc,
    to: str,
    method: Method[RequestT, ReplyT],
    request: RequestT,
    *,
    timeout: float,
    priority: int = Priority.NORMAL,
    epoch: int = 0,
) -> tuple[Forwarded, Buffer]:
    """Like `call`, for a handler that passes the reply on. It keeps the fields of any release."""
    args = method.request.encode(request)
    fields, payload = await rpc.call(
        to, method.name, args, timeout=timeout, priority=priority, epoch=epoch
    )
    return Forwarded(fields), payload


def serve[RequestT: WireTuple, ReplyT: WireTuple](
    method: Method[RequestT, ReplyT], handler: MethodHandler[RequestT, ReplyT]
) -> tuple[str, Handler]:
    """Return the entry for the table of `Endpoint.serve` that passes a method to its handler."""
    decode = method.request.decode

    def handle(ctx: RequestContext, args: WireTuple, data: memoryview) -> HandlerResult[ReplyT]:
        return handler(ctx, decode(args), data)

    def encode(answer: Answer[ReplyT]) -> Answer[WireTuple]:
        reply, payload = answer
        if isinstance(reply, method.reply.kind):
            return method.reply.encode(reply), payload
        return answer  # It was forwarded.

    def handle_and_encode(
        ctx: RequestContext, args: WireTuple, data: memoryview
    ) -> HandlerResult[WireTuple]:
        result = handler(ctx, decode(args), data)
        if isinstance(result, tuple):
            return encode(result)
        if isinstance(result, Deferred):
            later: Deferred[WireTuple] = Deferred()
            result.bind(lambda a: later.answer(a if isinstance(a, Exception) else encode(a)))
            return later
        return _EncodedLater(result, encode)

    return method.name, handle_and_encode if method.reply.may_shorten else handle


class _EncodedLater[ReplyT: WireTuple]:
    """A handler's coroutine, whose reply is encoded when it ends."""

    __slots__ = ("_encode", "_result")

    def __init__(
        self,
        result: Awaitable[Answer[ReplyT]],
        encode: Callable[[Answer[ReplyT]], Answer[WireTuple]],
    ) -> None:
        self._result = result
        self._encode = encode

    def __await__(self) -> Generator[object, object, Answer[WireTuple]]:
        answer = yield from self._result.__await__()
        return self._encode(answer)

    def close(self) -> None:
        """Drop a handler that an overloaded server has not started."""
        self._result.close()  # type: ignore[attr-defined]  # Every awaitable of a handler has it.
