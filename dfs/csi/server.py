"""The gRPC server, which receives each call on a thread and runs its handler in trio.

The log names only the subject of a request, because requests may contain secrets.
"""

import logging
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import monotonic

import grpc
import trio

from dfs.csi.late_calls import CALLER_WAITS
from dfs.csi.messages import PACKAGE, SERVICES
from dfs.csi.protocol import CLASSES
from dfs.csi.refusal import Refused, as_refusal
from dfs.csi.schema import ReceivedMessage
from dfs.errors import ConfigError

log = logging.getLogger(__name__)

THREADS = 64  # calls at once; others wait
GRACE = 20.0  # seconds for running calls to finish at shutdown
_ABOUT = ("volume_id", "name", "snapshot_id", "source_volume_id", "target_path")

CallHandler = Callable[[ReceivedMessage], Awaitable[Mapping[str, object]]]


def socket_of(endpoint: str) -> str:
    """The path of a unix socket: `unix:///run/csi.sock` or the path alone; raises `ConfigError`."""
    path = endpoint.removeprefix("unix:")
    path = path.removeprefix("//") if path.startswith("///") else path
    if not path.startswith("/"):
        raise ConfigError(
            f"the endpoint {endpoint!r} is not a Unix socket such as unix:///run/csi.sock"
        )
    return path


def _method_name(call: str) -> str:
    """Return the method name for a call: `NodeGetInfo` becomes `node_get_info`."""
    return "".join(f"_{c.lower()}" if c.isupper() else c for c in call).removeprefix("_")


def find_handlers(parts: Sequence[object]) -> dict[str, dict[str, CallHandler]]:
    """Return the handlers by service and call; raises `AttributeError` if one is missing.

    A handler is a method that is named after its call and returns the fields of the response.
    """

    def method(call: str) -> CallHandler:
        owner = next((part for part in parts if hasattr(part, _method_name(call))), None)
        found: CallHandler = getattr(owner, _method_name(call))
        return found

    return {service: {call: method(call) for call in calls} for service, calls in SERVICES.items()}


async def serve(
    path: str,
    parts: Sequence[object],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled, then let running calls finish; raises `ConfigError`."""
    token = trio.lowlevel.current_trio_token()
    handlers = [
        grpc.method_handlers_generic_handler(
            f"{PACKAGE}.{service}",
            {
                call: grpc.unary_unary_rpc_method_handler(
                    partial(_handle, token, call, method),
                    request_deserializer=CLASSES[f"{call}Request"].FromString,
                    response_serializer=CLASSES[f"{call}Response"].SerializeToString,
                )
                for call, method in calls.items()
            },
        )
        for service, calls in find_handlers(parts).items()
    ]
    server = grpc.server(ThreadPoolExecutor(THREADS, "csi"), handlers)
    mask = os.umask(0o077)  # a client of the socket has all the rights of the driver
    try:
        server.add_insecure_port(f"unix:{path}")
    except RuntimeError as e:
        raise ConfigError(f"cannot listen at {path}: does its directory exist?") from e
    finally:
        os.umask(mask)
    server.start()
    log.info("the driver is listening at %s", path)
    task_status.started()
    try:
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(server.stop(GRACE).wait)


async def _call(
    method: CallHandler, request: ReceivedMessage, context: grpc.ServicerContext
) -> Mapping[str, object]:
    def caller_waits() -> bool:
        # After a pause of the process, gRPC may not yet have noticed that the deadline has passed.
        return bool(context.is_active() and context.time_remaining() != 0)

    CALLER_WAITS.set(caller_waits)
    return await method(request)


def _handle(
    token: trio.lowlevel.TrioToken,
    call: str,
    method: CallHandler,
    request: ReceivedMessage,
    context: grpc.ServicerContext,
) -> object:
    began = monotonic()
    about = next((found for name in _ABOUT if (found := getattr(request, name, ""))), "")
    try:
        fields = trio.from_thread.run(_call, method, request, context, trio_token=token)
        answer = CLASSES[f"{call}Response"](**fields)
    except trio.RunFinishedError, trio.Cancelled:
        refused = Refused("UNAVAILABLE", "the driver is stopping")
    except Exception as e:
        refused = as_refusal(e) or Refused("INTERNAL", f"internal error: {type(e).__name__}")
        if refused.code == "INTERNAL":
            log.exception("%s %s", call, about)
    else:
        level = logging.INFO if about else logging.DEBUG  # capability calls are frequent
        log.log(level, "%s %s: OK after %.2f s", call, about, monotonic() - began)
        return answer
    log.warning(
        "%s %s: %s after %.2f s: %s", call, about, refused.code, monotonic() - began, refused
    )
    context.abort(grpc.StatusCode[refused.code], str(refused))
    raise AssertionError  # `abort` raises
