"""Reports that repeat the keys of another type agree with that type."""

import dataclasses
from typing import get_type_hints

import pytest

from dfs.admin import status_report
from dfs.admin.backups.catalog import IncludedVolume
from dfs.cli.replication.backup_output import IncludedVolumeJson
from dfs.cli.volumes.volume_history import HistoryUsageJson
from dfs.client.volumes.history_summary import HistorySummary
from dfs.diagnostics.local_checks import LocalCheck, LocalCheckJson
from dfs.monitor import health_json, report
from dfs.wire.reports import node_status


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
