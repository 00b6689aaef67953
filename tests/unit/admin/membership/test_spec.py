"""Files that describe a cluster: read as they are written, or refused in one line."""

import codecs
import json

import pytest

from dfs.admin.membership.spec import local_nodes, read_spec
from dfs.cluster.map import ReplicationParams
from dfs.errors import ConfigError

ADDRESS = "chunk_addr: 'h:1'"


def test_spec_in_yaml_and_json(tmp_path):
    yaml = tmp_path / "c.yaml"
    yaml.write_text(
        "replication: {n: 2, w: 2, r: 1, pw: 1}\n"
        "nodes:\n"
        "  - {name: a, zone: z1, metadata_addr: 10.0.0.1:1, chunk_addr: 'unix:///s', chunk_weight: 4}\n"
        "  - {name: b, number: 7, host: h, chunk_addr: tcp://h:2}\n"
    )
    nodes, params = read_spec(yaml)
    a, b = nodes
    assert params == ReplicationParams(2, 2, 1, 1)
    assert (a.number, a.zone, a.host, a.rack) == (1, "z1", "10.0.0.1", "")
    assert (a.metadata_addr, a.chunk_addr, a.chunk_weight) == ("tcp://10.0.0.1:1", "unix:///s", 4.0)
    assert (b.number, b.zone, b.host, b.metadata_addr) == (7, "b", "h", "")
    assert len({a.node_id, b.node_id}) == 2
    js = tmp_path / "c.json"
    js.write_text('{"nodes": [{"name": "x", "chunk_addr": "h:1"}]}')
    assert read_spec(js)[1] is None


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[", "not valid YAML"),
        ("a: 1", "list `nodes`"),
        ("nodes: []", "list `nodes`"),
        ("nodes: [1]", "node 1: a node needs a name"),
        ("nodes: [{name: a}]\nextra: 1", "unknown extra"),
        ("nodes: [{name: a, port: 1}]", "unknown port"),
        ("nodes: [{name: a, chunk_weight: big}]", "node 1"),
        ("nodes: [{name: a}]\nreplication: {copies: 3}", "replication takes"),
    ],
)
def test_specs_that_are_refused(tmp_path, text, message):
    path = tmp_path / "c.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=message):
        read_spec(path)


def test_local_nodes_use_ports_in_a_row():
    nodes = local_nodes(5, 3, 7400)
    ports = [int(a.rpartition(":")[2]) for n in nodes for a in (n.metadata_addr, n.chunk_addr)]
    assert ports == list(range(7400, 7410))
    assert [n.zone for n in nodes] == ["zone1", "zone2", "zone3", "zone1", "zone2"]
    with pytest.raises(ConfigError):
        local_nodes(3, 3, 65533)


def read(tmp_path, text, name="c.yaml"):
    path = tmp_path / name
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return read_spec(path)


def test_yaml_scalars_are_read_as_literal_text(tmp_path):
    """YAML 1.1 would make a truth value, octal and decimal numbers, a date and a time of these."""
    words = ("no", "off", "010", "8", "1_0", "2024-01-01", "1:30", "1.10", "0x1F")
    nodes = [
        f"  - {{name: n{i}, zone: {word}, rack: {word}, chunk_addr: 'h:{i + 1}'}}"
        for i, word in enumerate(words)
    ]
    found, _ = read(tmp_path, "\n".join(["nodes:", *nodes]))
    assert tuple(n.zone for n in found) == tuple(n.rack for n in found) == words


def test_empty_fields_are_left_out(tmp_path):
    text = f"replication: {{n: }}\nnodes:\n - name: a\n   zone:\n   rack: ~\n   {ADDRESS}\n"
    ((node,), params) = read(tmp_path, text)
    assert (node.zone, node.rack, params) == ("a", "", ReplicationParams())


def test_merge_keys_share_fields(tmp_path):
    text = (
        "nodes:\n"
        "  - &first {name: a, zone: z, chunk_weight: 2, chunk_addr: 'h:1'}\n"
        "  - {<<: *first, name: b, chunk_addr: 'h:2'}\n"
    )
    nodes, _ = read(tmp_path, text)
    assert [(n.name, n.zone, n.chunk_weight) for n in nodes] == [("a", "z", 2.0), ("b", "z", 2.0)]


SAMPLE = f"replication: {{n: '1', w: 1.0, r: 1, pw: 1}}\r\nnodes:\r\n - {{name: a, zone: Köln, {ADDRESS}}}"


@pytest.mark.parametrize(
    "data",
    [
        codecs.BOM_UTF8 + SAMPLE.encode(),
        SAMPLE.encode("utf-16"),
        codecs.BOM_UTF16_BE + SAMPLE.encode("utf-16-be"),
        SAMPLE.encode("utf-16-le"),
        SAMPLE.replace("ö", "o\N{COMBINING DIAERESIS}").encode(),
    ],
    ids=["byte-order mark", "UTF-16", "UTF-16 BE", "UTF-16 without a mark", "decomposed"],
)
def test_every_detectable_encoding_is_read(tmp_path, data):
    (node,), params = read(tmp_path, data)
    assert node.zone == "Köln"
    assert params == ReplicationParams(1, 1, 1, 1)
    value = {"nodes": [{"name": "a", "zone": "Köln", "chunk_addr": "h:1", "chunk_weight": "2.5"}]}
    text = json.dumps(value, ensure_ascii=False)
    ((node,), _) = read(tmp_path, text.encode("utf-16"), "c.JSON")
    assert (node.zone, node.chunk_weight) == ("Köln", 2.5)


def test_a_code_page_is_not_guessed(tmp_path):
    with pytest.raises(
        ConfigError, match=r"c.yaml, line 3: b'\\xf6' is not valid UTF-8: save the file as"
    ):
        read(tmp_path, SAMPLE.encode("cp1252"))


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("c.json", '{"nodes": [{"name": "a", "zone": false}]}', "node 1: zone must be text, not f"),
        ("c.json", '{"nodes": [], "nodes": []}', "the key 'nodes' occurs twice"),
        ("c.yaml", "nodes: []\nnodes: []", "line 2: the key 'nodes' occurs twice"),
        ("c.yaml", "nodes:\n\t- a", "not valid YAML: line 2"),
        ("c.yaml", "[" * 5000, "nested too deeply"),
        ("c.yaml", f"nodes: [{{name: a, zone: [b], {ADDRESS}}}]", r"zone must be text, not \['b'"),
        ("c.yaml", f"nodes: [{{name: a/b, {ADDRESS}}}]", "'a/b' cannot be the name of a node"),
        ("c.yaml", f"nodes: [{{name: run, {ADDRESS}}}]", "'run' cannot be the name of a node"),
        ("c.yaml", "nodes: [{name: a}]", "node a has no address"),
        ("c.yaml", "nodes: [{name: a, chunk_addr: h}]", "chunk_addr must be tcp://HOST:PORT"),
        ("c.yaml", f"nodes: [{{name: a, {ADDRESS}, number: 1.5}}]", "number must be a whole"),
        ("c.yaml", f"nodes: [{{name: a, {ADDRESS}, chunk_weight: '1,5'}}]", "weight must be a num"),
        ("c.yaml", f"nodes: [{{name: a, {ADDRESS}, chunk_weight: .inf}}]", "weight must be a num"),
        ("c.yaml", f"nodes: [{{name: a, {ADDRESS}}}, {{name: a, chunk_addr: 'h:2'}}]", "same name"),
        (
            "c.yaml",
            f"nodes: [{{name: a, {ADDRESS}}}]\nreplication: {{n: three}}",
            "n must be a who",
        ),
        (
            "c.yaml",
            f"nodes: [{{name: a, {ADDRESS}}}]\nreplication: {{n: 0}}",
            "n must be from 1 to 16, not n=0",
        ),
        (
            "c.yaml",
            f"nodes: [{{name: a, {ADDRESS}}}]\nreplication: {{w: 4}}",
            "w and r must be from 1 to n",
        ),
        (
            "c.yaml",
            f"nodes: [{{name: a, {ADDRESS}}}]\nreplication: {{w: 1, pw: 1}}",
            "more than n, or a read would miss",
        ),
        (
            "c.yaml",
            f"nodes: [{{name: a, {ADDRESS}, number: 99999}}]",
            "node a: number must be from 0",
        ),
    ],
)
def test_an_unusable_spec_is_refused_with_the_cause(tmp_path, name, text, message):
    with pytest.raises(ConfigError, match=message) as raised:
        read(tmp_path, text, name)
    assert name in str(raised.value)
