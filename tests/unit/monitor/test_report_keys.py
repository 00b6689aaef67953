"""Checks the report keys that mypy cannot: it accepts any key in `get` and `in`."""

import ast
import dataclasses
from pathlib import Path
from typing import get_type_hints, is_typeddict

import pytest

import dfs
from dfs.admin import status_report
from dfs.admin.backups.catalog import IncludedVolume
from dfs.cli.replication.backup_output import IncludedVolumeJson
from dfs.cli.volumes.volume_history import HistoryUsageJson
from dfs.client.volumes.history_summary import HistorySummary
from dfs.diagnostics.local_checks import LocalCheck, LocalCheckJson
from dfs.monitor import health_json, report
from dfs.wire.reports import gc_status, node_status

READERS = (
    "admin/status.py",
    "admin/storage/*.py",
    "cli/cluster/gc_cmd.py",
    "cli/monitoring/gossip.py",
    "cli/monitoring/status.py",
    "monitor/*.py",
    "monitor/health/*_checks.py",
    "monitor/health/advice.py",
    "monitor/health/checks.py",
)
# These belong to other maps: roles, backlogs, counters, labels of metrics and volume parameters.
OTHER_KEYS = {"metadata", "catch-up", "method", "le", "csi", "claim", "waiting_partitions"}


def optional_keys(source):
    """Yield the literal keys of `x.get(KEY)` and `KEY in x`, without the codes of checks."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case (
                ast.Call(func=ast.Attribute(attr="get"), args=[ast.Constant(str(key)), *_])
                | ast.Compare(left=ast.Constant(str(key)), ops=[ast.In() | ast.NotIn()])
            ) if key.islower():
                yield key


def test_every_optional_key_that_is_read_is_declared():
    declared = {
        key
        for module in (status_report, node_status, gc_status)
        for kind in filter(is_typeddict, vars(module).values())
        for key in kind.__annotations__
    }
    read = set()
    for pattern in READERS:
        files = [*Path(dfs.__file__).parent.glob(pattern)]
        assert files, pattern
        for file in files:
            read.update(optional_keys(file.read_text()))
    assert read - declared == OTHER_KEYS


def test_the_copied_keys_have_the_types_of_the_daemons_status():
    copied = get_type_hints(status_report.CopiedStatus)
    original = get_type_hints(node_status.NodeStatus)
    assert copied == {key: original[key] for key in copied}


@pytest.mark.parametrize(
    ("kind", "json_form"),
    [
        (report.Advice, health_json.AdviceJson),
        (report.Check, health_json.CheckJson),
        (report.DataMovement, health_json.MovementJson),
        (report.VolumeHealth, health_json.VolumeHealthJson),
        (HistorySummary, HistoryUsageJson),
        (IncludedVolume, IncludedVolumeJson),
        (LocalCheck, LocalCheckJson),
    ],
)
def test_a_json_form_has_every_field_of_its_class(kind, json_form):
    assert {field.name for field in dataclasses.fields(kind)} <= json_form.__annotations__.keys()
