"""Every option of every operation either takes effect or is refused, in all three interfaces.

The Python interface is tried on each type. The command and the gateway only translate, so each of
their options must change the call that reaches Python.
"""

import inspect
import itertools

import click
import pytest
from click.testing import CliRunner

from dfs.cli.keys import bulk_cmd, kv_cmd, typed_cmd
from dfs.client.keys.operations import TypedKeyClient
from dfs.client.kv import Options
from dfs.client.kv_contexts import seal, to_text
from dfs.cluster.keyspaces import LEVELS, OPERATIONS, TYPES
from dfs.errors import ConditionFailed, InvalidArgument
from dfs.kvgateway import routes
from dfs.metadata.kv.quorum import QuorumOptions, QuorumPlan
from tests.unit.kvgateway.support import running

WRITES = ("put", "delete", "increment", "add", "remove")
KINDS = ("plain", *TYPES)
LEADERLESS = KINDS[:-1]
NUMBERS = ("n", "r", "w", "pr", "pw")
RANGE = ("start", "end", "reverse")  # `test_ranges.py` has their effect in ordered keyspaces.
# Option, and the operations and types in which it takes effect. All others must refuse it.
EFFECTS = {
    "ttl": (("put", "increment", "add"), TYPES),
    "context": (("put", "delete", "remove"), KINDS),
    "if_version": (("put", "delete"), ("strict",)),
    "if_absent": (("put",), ("strict",)),
    "request_id": (("increment",), ("counter",)),
    "zone": ((), ()),
    **dict.fromkeys(RANGE, ((), ())),
    **dict.fromkeys(Options.__annotations__, (("get", "page", *WRITES), LEADERLESS)),
}
CONTEXT = to_text(b"6b", seal(b"6b", b"\x01"))


def send(store, operation, key, value=b"1", **options):
    operands = (value,) if operation in ("put", "add", "remove") else ()
    return getattr(store, operation)(key, *operands, **options)


async def takes_effect(store, kind, operation, option, key):
    """Try an option on a key with a value. A refusal raises `InvalidArgument`."""
    first = OPERATIONS.get(kind, WRITES)[0]
    await send(store, first, key)
    before = await store.get(key)

    async def after(given):
        await send(store, operation, key, **{option: given})
        return await store.get(key)

    if option == "ttl":
        return (await after(600)).expires[0] == pytest.approx(store.now() / 1e6 + 600, abs=5)
    if option == "context":
        await send(store, first, key, b"1" if kind == "set" else b"2")
        if kind == "lww":  # A context lets a write win in spite of its clock, which is right here.
            return (await after(before.context)).values != (b"2",)
        return (b"1" if kind in ("set", "counter") else b"2") in (
            await after(before.context)
        ).values
    if option == "request_id":
        return (await after("id")).values == (await after("id")).values != before.values
    if option in ("level", "eventual") or option in NUMBERS:
        return await reaches_the_quorum(store, operation, option, key)
    await after({"if_version": "other", "start": key, "end": key, "zone": "z"}.get(option, True))
    return False


async def reaches_the_quorum(store, operation, option, key):
    """Whether the option decides if the coordinator's plan is possible."""
    wrong = {"level": {"level": "one", "pw": 2}, "eventual": {"r": 1, "w": 1}}
    right = {"level": "one", "eventual": True, "n": 3}.get(option, 2)
    await send(store, operation, key, **{option: right})
    try:
        await send(store, operation, key, **wrong.get(option, {option: 9}))
    except InvalidArgument:
        if option == "eventual":
            await send(store, operation, key, r=1, w=1, eventual=True)
        return True
    return False


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS)
async def test_python_applies_or_refuses_each_option(kind):
    found, expected = {}, {}
    async with running(*{kind} - {"plain"}) as site:
        await site.store.keyspaces()  # for the cluster's time
        for operation in ("get", "page", *OPERATIONS.get(kind, ("put", "delete"))):
            for option, (operations, kinds) in EFFECTS.items():
                cell, key = (operation, option), f"{kind}/{operation}-{option}".encode()
                expected[cell] = True if operation in operations and kind in kinds else "refused"
                try:
                    found[cell] = await takes_effect(site.store, kind, operation, option, key)
                except ConditionFailed:
                    found[cell] = True
                except InvalidArgument:
                    found[cell] = "refused"
    assert found == expected


def test_the_table_has_every_option_of_python():
    for operation in ("get", "page", *WRITES):
        parameters = inspect.signature(getattr(TypedKeyClient, operation)).parameters.values()
        assert {p.name for p in parameters if p.kind == p.KEYWORD_ONLY} <= EFFECTS.keys()


@pytest.mark.full
async def test_a_number_overrides_every_level():
    async with running() as site:
        cluster_map = site.world.map
    for level, name in itertools.product(LEVELS, ("r", "w")):
        options = QuorumOptions({"level": level, name: 2, f"p{name}": 1, "eventual": True})
        plan = QuorumPlan(cluster_map, 1, 0, options)
        assert (plan.reads if name == "r" else plan.writes) == ((plan.readers, 2, 1),), level


class Called(BaseException):
    """Carries the first call that reaches the store."""


class RecordingStore:
    def __getattr__(self, name):
        def call(*args, **options):
            raise Called(name, [arg for arg in args if isinstance(arg, bytes | int)], options)

        return call


def call_of_command(monkeypatch, *args):
    def with_store(_path, work):
        work(RecordingStore()).send(None)

    for module in (kv_cmd, typed_cmd, bulk_cmd):
        monkeypatch.setattr(module, "with_store", with_store)
    with pytest.raises(Called) as called:
        CliRunner().invoke(kv_cmd.kv, args, catch_exceptions=False)
    return called.value.args


@pytest.mark.parametrize(
    "words",
    ["get 6b", "put 6b 76", "delete 6b", "increment 6b", "add 6b 76", "discard 6b 76", "scan 6b", "export"],
)  # fmt: skip
def test_each_flag_of_a_command_changes_its_call(words, monkeypatch):
    name, *_ = args = words.split()
    usual = call_of_command(monkeypatch, *args)
    for parameter in kv_cmd.kv.commands[name].params:
        flag = parameter.opts[0]
        if isinstance(parameter, click.Option) and flag not in ("--cluster", "--json", "--keys"):
            value = {"--level": "all", "--context": CONTEXT}.get(flag, "2")
            given = [flag] if parameter.is_flag else [flag, value]
            assert call_of_command(monkeypatch, *args, *given) != usual, flag


@pytest.mark.full
async def test_the_gateway_passes_on_or_refuses_each_parameter_and_header(monkeypatch):
    requests = {
        "get": ("GET", "/v1/keys/6b", b""),
        "put": ("PUT", "/v1/keys/6b", b"v"),
        "delete": ("DELETE", "/v1/keys/6b", b""),
        "increment": ("POST", "/v1/keys/6b", b'{"increment": 1}'),
        "add": ("POST", "/v1/keys/6b", b'{"add": ["v"]}'),
        "remove": ("POST", "/v1/keys/6b", b'{"remove": ["v"]}'),
        "page": ("GET", "/v1/keys", b""),
    }
    texts = {"level": "all", "reverse": "true", "cursor": "AA", "Dfs-Context": CONTEXT}
    texts |= {"If-Match": '"v"', "If-None-Match": "*"}
    all_routes = [route for methods in routes.ROUTES.values() for route in methods.values()]
    parameters = {name for route in all_routes for name in route.parameters}
    headers = {name for route in all_routes for name in route.headers}
    calls = []

    async def record(*args, **options):
        calls.append((args, options))
        raise ConditionFailed("recorded")

    async with running() as site:
        for operation, (method, path, body) in requests.items():
            monkeypatch.setattr(site.store, operation, record)
            await site.call(method, path, body)
            usual = calls.pop()
            # The gateway itself evaluates the conditions of a read; see `test_api.py`.
            for name in parameters | (
                headers - {*routes.GET.headers} if operation == "get" else headers
            ):
                text = texts.get(name, "2")
                query, fields = ("", {name: text}) if name in headers else (f"?{name}={text}", {})
                reply = await site.call(method, path + query, body, fields)
                assert calls.pop() != usual if calls else reply.status == 400, (operation, name)


async def test_an_idempotency_key_makes_an_increment_safe_to_repeat():
    async with running("counter") as site:

        async def post(amount, request_id):
            body = b'{"increment": %d}' % amount
            return await site.key("POST", "counter/k", body, {"Idempotency-Key": request_id})

        assert [(await post(5, text)).json for text in ("a", '"a"', "b")] == [5, 5, 10]
        assert (await post(6, "a")).error == (400, "invalid_argument")
        for text in ('""', "a, b", "x" * 256):
            assert (await post(1, text)).error == (400, "invalid_header")
