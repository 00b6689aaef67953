"""Export, import and the deletion of a prefix."""

import gzip
import io
import json
from pathlib import Path

import pytest
import trio

from dfs.client.keys.copying import SavedEntry
from dfs.client.keys.export_format import ExportEncoder, read_export
from dfs.client.kv import BLIND
from dfs.cluster.keyspaces import ACTIVE, TYPES, Keyspace
from dfs.errors import Corrupt, InvalidArgument, NoQuorum, WrongVersion
from dfs.system import scratch
from dfs.testing.clusters.chunk_cluster import inline
from tests.unit.client.keys.world import running

GOLDEN = (Path(__file__).parents[3] / "data" / "kv-export-1.jsonl").read_bytes()
CONTENTS = [
    Keyspace(b"", ACTIVE, b"carts/", "set", "one", 60.0, 1000),
    SavedEntry(b"\xff", "", ("é\n".encode(), b"\x80"), (0, 0)),
    SavedEntry(b"carts/1", "set", (b"milk",), (1_900_000_000_000_001,)),
]


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)


def read(data):
    return [*read_export(io.BytesIO(data))]


def written_by_hand(*lines):
    rows = ({"format": "dfs-kv", "version": 1}, *lines, {"count": len(lines)})
    return "\n".join(map(json.dumps, rows)).encode()


async def contents(keys):
    return {entry.key: (entry.type, entry.values) async for entry in keys.scan()}


async def export(keys, prefix=b""):
    await keys.export_keys(prefix, file := io.BytesIO())
    return file.getvalue()


def test_the_stored_form_of_an_export():
    encoder = ExportEncoder()
    lines = [encoder.header(), encoder.keyspace(CONTENTS[0]), *map(encoder.entry, CONTENTS[1:])]
    assert b"".join([*lines, encoder.end()]) == GOLDEN
    assert read(GOLDEN) == CONTENTS
    assert read(b"\xef\xbb\xbf" + GOLDEN.replace(b"\n", b"\r\n") + b"\r\n") == CONTENTS
    assert read(b"\xff\xfe" + GOLDEN.decode().encode("utf-16-le")) == CONTENTS


def test_a_cut_or_changed_export_is_refused():
    for damaged in (
        *(GOLDEN[:end] for end in range(len(GOLDEN) - 1)),
        GOLDEN.replace(b"milk", b"silk"),
        GOLDEN + GOLDEN,
        written_by_hand({"key": "k", "values": "text"}),
        written_by_hand({"key": "k", "values": ["1.5"], "type": "counter"}),
        written_by_hand({"key": "k", "values": ["v"], "expires": ["soon"]}),
        written_by_hand({"key": "", "values": ["v"]}),
        written_by_hand([]),
    ):
        with pytest.raises(Corrupt):
            read(damaged)
    with pytest.raises(WrongVersion):
        read(GOLDEN.replace(b'"version": 1', b'"version": 2'))


def rewritten(data, keep=lambda row: True, **style):
    """What `jq` makes of a file."""
    rows = filter(keep, map(json.loads, data.replace(b"60.0", b"60").splitlines()))
    return "".join(json.dumps(row, ensure_ascii=False, **style) + "\n" for row in rows).encode()


@pytest.mark.parametrize("style", [{"separators": ",:"}, {"indent": 2, "sort_keys": True}])
def test_jq_may_reformat_and_filter_an_export_but_a_cut_is_still_refused(style, caplog):
    whole = rewritten(GOLDEN, **style)
    assert (read(whole), caplog.text) == (CONTENTS, "")
    for end in range(len(whole) - 1):
        with pytest.raises(Corrupt, match=r"cut off|empty|not UTF-8"):
            read(whole[:end])
    assert read(rewritten(GOLDEN, lambda row: "key" in row, **style)) == CONTENTS[1:]
    assert read(rewritten(GOLDEN, lambda row: row.get("key") != "carts/1", **style)) == CONTENTS[:2]
    assert "it states 2 keys, but the file has 1" in caplog.text
    assert read(whole.replace(b"milk", b"silk"))[-1].values == (b"silk",)
    assert "checksum does not match" in caplog.text


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (gzip.compress(GOLDEN), "compressed: run `gzip -dc"),
        (GOLDEN + GOLDEN, "line 6 .* another export begins"),
        (GOLDEN.replace(b"milk", b"silk"), "line 5 .* edited or is damaged"),
        (GOLDEN.split(b"\n", 3)[3], "line 2 .* states 2 keys, but the file has 1"),
        (b'\n[{"key": "k", "value": "v"}]', "line 2 .* unpack a list"),
        (b'{\n "key": "k"\n "value": "v"\n}', "line 3 .* not JSON"),
        (b'{"key": "k", "value": "\xe9"}', "not UTF-8"),
        (b'{"key": "k", "value": null}', "a value is null"),
        (b'{"key": "k", "value": NaN}', "not JSON compliant"),
        (b'{"key": "k", "value": {"a": [-Infinity]}}', "not JSON compliant"),
        (b'{"key": "k", "value": [{"a": 1, "a": 2}]}', "'a' is repeated"),
        (b'{"key": "k", "value": 1e3, "type": "counter"}', "one whole number"),
        (b'{"key": 1, "value": "v"}', "its key is wrong"),
        (b'{"value": "v"}', "lacks the field 'key'"),
        (b'{"key": "k"}', "either `value` or `values`"),
        (b'{"key": "k", "value": "v", "value": "w"}', "'value' is repeated"),
        (b'{"key": "k", "value": "v", "ttl": 5}', "'ttl' is unknown"),
        (b'{"key": "k", "value": "v", "expires": 1900000000000}', "seconds since 1970"),
    ],
    ids=lambda given: given if isinstance(given, str) else "",
)
def test_a_refusal_names_the_line_and_the_cause(data, cause):
    with pytest.raises(Corrupt, match=cause):
        read(data)


@pytest.mark.parametrize(
    "document",
    [
        b'{"balance":1.000000000000000001,"total":90071992547409.93,"rate":1e-400}',
        b'[1.10,1E+2,1e999,-0,-0.0,18446744073709551617,{},[],{"a\\"":[null,false,"1.10"]}]',
        b"1.50",
        b"9" * 5000,
        b"[" * 800 + b"0.10" + b"]" * 800,
    ],
    ids=lambda document: document[:8].decode(),
)
def test_a_document_keeps_its_numbers_as_they_are_written(document):
    spaced = document.replace(b",", b" , ")
    (entry,) = read(b'{"key": "k", "values": [%b, %b]}' % (document, spaced))
    assert entry.values == (document, document)


async def test_a_null_expiry_means_never_even_with_a_default_time_to_live():
    kinds = ("lww", "set", "counter")
    lines = [{"key": f"{k}/list", "values": ["1"], "expires": [None]} for k in kinds]
    lines += [{"key": f"{k}/single", "value": 1, "expires": None} for k in kinds]
    async with running(*kinds, ttl=60) as (_, keys):
        default = {"key": "lww/default", "value": 1}
        await keys.import_keys(io.BytesIO("\n".join(map(json.dumps, [*lines, default])).encode()))
        for line in lines:
            assert (await keys.get(line["key"].encode())).expires == (None,)
        assert (await keys.get(b"lww/default")).expires[0] is not None


async def test_plain_lines_suit_their_keyspaces_and_a_repeated_key_is_refused(monkeypatch):
    monkeypatch.setattr(scratch, "IN_MEMORY", 2)
    lines = [
        {"key": "counter/k", "value": 50},
        {"key": "set/k", "value": ["b", "a", "a"]},
        {"key": "plain", "value": {"é": [1, True]}},
        {"key": "equal", "values": ["4", "4"]},
        {"key": "late/k", "value": "007"},
        {"keyspace": "late/", "type": "counter"},
    ]

    def file(*more):
        return io.BytesIO("\n".join(map(json.dumps, [*lines, *more])).encode())

    async with running("counter", "set", ttl=500) as (_, keys):
        with pytest.raises(InvalidArgument, match=r"line 7 repeats the key .* of line 1"):
            await keys.import_keys(file({"key": {"hex": b"counter/k".hex()}, "value": 70}))
        assert not (await keys.get(b"counter/k")).values
        for _ in range(2):
            await keys.import_keys(file())
            assert [(await keys.get(line["key"].encode())).values for line in lines[:-1]] == [
                (b"50",), (b"a", b"b"), ('{"é":[1,true]}'.encode(),), (b"4", b"4"), (b"7",),
            ]  # fmt: skip
        assert None not in (await keys.get(b"counter/k")).expires


@pytest.mark.full
async def test_an_import_restores_every_type_and_can_be_repeated():
    async with running(*TYPES, quota=1 << 20) as (_, keys):
        for key in (b"plain\xff", b"siblings/k", b"lww/k", b"strict/k"):
            await keys.put(key, b"old")
        for key in (b"plain\xff", b"siblings/k"):
            await keys.put(key, b"new", context=BLIND)
        await keys.increment(b"counter/k", 5)
        await keys.add(b"set/k", b"a")
        await keys.add(b"set/k", b"b", ttl=500)
        saved, expires = await contents(keys), (await keys.get(b"set/k")).expires
        await keys.put(b"lww/brief", b"v", ttl=30)
        file = await export(keys)
        await trio.sleep(30)

        await keys.drop_keyspace(b"strict/")
        await keys.increment(b"counter/k", 100)
        await keys.remove(b"set/k", b"b")
        await keys.add(b"set/k", b"c")
        await keys.put(b"siblings/k", b"merged")
        with pytest.raises(Corrupt, match="cut off"):
            await keys.import_keys(io.BytesIO(file.rsplit(b"\n", 2)[0]))
        assert await keys.keyspace_of(b"strict/k") is None
        (created,), *counts = await keys.import_keys(io.BytesIO(file))
        assert (created.type, created.quota, counts) == ("strict", 1 << 20, [4, 2, 1])
        assert await keys.import_keys(io.BytesIO(file)) == ([], 0, 6, 1)
        assert await contents(keys) == saved
        assert (await keys.get(b"set/k")).expires == pytest.approx(expires, abs=1)


@pytest.mark.full
async def test_plain_keys_move_into_a_keyspace_unless_that_would_lose_siblings():
    async with running() as (_, keys):
        for key in (b"p/1", b"p/2", b"q"):
            await keys.put(key, b"v")
        single = await export(keys, b"p/")
        await keys.put(b"p/2", b"w", context=BLIND)
        double = await export(keys, b"p/")
        assert await keys.delete_prefix(b"p/") == 2
        await keys.create_keyspace(b"p/", "lww", ttl=100)
        with pytest.raises(InvalidArgument, match="has 2 siblings"):
            await keys.import_keys(io.BytesIO(double))
        assert await contents(keys) == {b"q": ("", (b"v",))}
        assert (await keys.import_keys(io.BytesIO(single))).written == 2
        assert (await keys.get(b"p/1")).expires != (None,)


@pytest.mark.parametrize("default", [0, pytest.param(500, marks=pytest.mark.full)])
async def test_a_plain_line_gives_an_equal_value_its_own_or_the_default_expiry(default):
    kinds = ("lww", "siblings", "set", "counter")
    async with running(*kinds, ttl=default) as (_, keys):
        for ttl in (1000, 100, None):
            await keys.find_keyspaces()
            now = keys.now() / 1e6
            expiry = {"expires": now + ttl} if ttl else {}
            lines = ({"key": f"{k}/k", "value": 1, **expiry} for k in kinds)
            file = "\n".join(map(json.dumps, lines)).encode()
            assert (await keys.import_keys(io.BytesIO(file))).written == len(kinds)
            assert (await keys.import_keys(io.BytesIO(file))).unchanged == len(kinds)
            wanted = pytest.approx(now + (ttl or default), abs=2) if ttl or default else None
            assert [entry.expires async for entry in keys.scan()] == [(wanted,)] * len(kinds)


@pytest.mark.full
async def test_an_import_corrects_the_expiry_of_an_equal_value():
    async with running("lww", "set", "counter", "strict") as (_, keys):

        async def write(ttl):
            await keys.put(b"lww/k", b"1", ttl=ttl)
            await keys.put(b"strict/k", b"1", ttl=ttl)
            await keys.add(b"set/k", b"1", ttl=ttl)
            await keys.delete(b"counter/k")
            await keys.increment(b"counter/k", ttl=ttl)

        await write(None)
        file = await export(keys)
        await write(100)
        assert (await keys.import_keys(io.BytesIO(file))).written == 4
        assert {(e.values, e.expires) async for e in keys.scan()} == {((b"1",), (None,))}


@pytest.mark.full
async def test_an_import_accepts_what_merges_and_an_exceeded_quota_have_left():
    large = {
        "s/k": ("set", [f"{n:04}" for n in range(1001)]),
        "c/k": ("counter", [str(2**64)]),
        "plain": ("", ["a" * 600_000, "b" * 600_000]),
    }
    lines = [{"key": key, "type": kind, "values": values} for key, (kind, values) in large.items()]
    lines.insert(0, {"key": "c/too-large", "type": "counter", "values": [str(2**68)]})
    header = [
        {"keyspace": "s/", "type": "set", "quota": 1000},
        {"keyspace": "c/", "type": "counter"},
    ]
    file = written_by_hand(*header, *lines).replace(b'"count": 6', b'"count": 4')
    async with running() as (_, keys):
        with pytest.raises(InvalidArgument, match="all keys but 1: b'c/too-large'"):
            await keys.import_keys(io.BytesIO(file))
        for key, (_, values) in large.items():
            assert (await keys.get(key.encode())).values == tuple(map(str.encode, values))
        assert (await keys.keyspace_of(b"s/")).quota == 1000
        with pytest.raises(InvalidArgument, match="must stay within"):
            await keys.increment(b"c/k")


@pytest.mark.full
async def test_an_export_has_the_keyspace_that_was_created_meanwhile():
    async with running() as (_, keys):
        page = keys.page

        async def late(*args, **options):
            keys.page = page
            await keys.create_keyspace(b"new/", "counter")
            await keys.increment(b"new/k")
            return await page(*args, **options)

        keys.page = late
        keyspace, entry = read(await export(keys, b"new/"))
        assert (keyspace.prefix, entry.values) == (b"new/", (b"1",))


async def test_a_counter_is_not_imported_while_a_replica_may_have_an_earlier_attempt():
    async with running("counter") as (world, keys):
        await keys.increment(b"counter/stock", 100)
        await keys.export_keys(b"", saved := io.BytesIO())
        await keys.increment(b"counter/stock", 1)
        world.machines[0].crash()
        with pytest.raises(NoQuorum):
            await keys.import_keys(io.BytesIO(saved.getvalue()))
        assert (await keys.get(b"counter/stock")).values == (b"101",)


@pytest.mark.full
async def test_an_import_uses_a_keyspace_that_was_created_while_its_input_arrived(monkeypatch):
    file = io.BytesIO(b'{"key": "counter/k", "value": 3}')
    async with running("counter") as (_, keys):
        find = keys.find_keyspaces

        async def none_before_the_input(*prefix):
            return await find(*prefix) if file.tell() else []

        monkeypatch.setattr(keys, "find_keyspaces", none_before_the_input)
        assert (await keys.import_keys(file)).written == 1


@pytest.mark.full
async def test_an_invalid_line_is_reported_with_its_file(tmp_path):
    (tmp_path / "keys.jsonl").write_text("\nx\n")
    async with running() as (_, keys):
        with (
            (tmp_path / "keys.jsonl").open("rb") as file,
            pytest.raises(Corrupt, match=r"/keys\.jsonl: line 2 is not valid"),
        ):
            await keys.import_keys(file)
