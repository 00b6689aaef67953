"""The Helm chart is what `deploy/k8s/chart.py` makes of the manifests."""

import runpy
import shutil
from pathlib import Path

import pytest
import yaml

K8S = Path(__file__).resolve().parents[3] / "deploy" / "k8s"
CHART = K8S / "chart"

pytestmark = pytest.mark.skipif(not shutil.which("kubectl"), reason="kubectl is not installed")


@pytest.fixture(scope="module")
def made():
    return runpy.run_path(str(K8S / "chart.py"))["make"]()


def test_the_chart_is_up_to_date(made):
    there = {str(p.relative_to(CHART)) for p in CHART.rglob("*.yaml")} - {"Chart.yaml"}
    assert there == made.keys()
    stale = [name for name, text in made.items() if (CHART / name).read_text() != text]
    assert not stale, "run: python deploy/k8s/chart.py"


def test_values_are_used_and_are_those_of_the_manifests(made):
    values = yaml.safe_load(made["values.yaml"])
    assert values["image"] == "dfs:0.3"
    assert values["metadata"]["storage"] == "10Gi"
    templates = "".join(text for name, text in made.items() if name != "values.yaml")
    for name, value in values.items():
        for part in value if isinstance(value, dict) else [""]:
            assert f".Values.{name}{part and '.'}{part}" in templates
    assert "VALUE0" not in templates
    assert "image: dfs" not in templates


def test_to_remove_the_release_deletes_no_data(made):
    """With the namespace all claims would go."""
    assert "helm.sh/resource-policy: keep" in made["templates/namespace.yaml"]
