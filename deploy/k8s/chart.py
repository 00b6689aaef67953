"""Makes the Helm chart in `chart/` of the manifests beside this file: python deploy/k8s/chart.py

What `kubectl kustomize` renders is the template.  Some of it are values, whose defaults are what
the manifests have.  `tests/unit/deploy/test_chart.py` fails until this was run.
"""

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import yaml

HERE = Path(__file__).resolve().parent
GENERATED = {  # of `dfs cluster init`, by the object that has it
    "dfs-cluster": ("map", "cluster.json"),
    "dfs-credential": ("credential.pem",),
    "dfs-authority": ("authority.pem",),
}
IMAGE = "dfs:0.3"
ROLES = ("metadata", "chunkserver")
HEAD = "# Made by ../../chart.py from the manifests in ../../base: change those.\n"
ABOUT = """\
# replicas: pods of a role. New pods join automatically; to scale down, see docs/kubernetes.md
# storageClass: null is the default one of the cluster
# monitoringNamespace: whence Prometheus may read the numbers
# snapshots: the cluster has VolumeSnapshots, see ../snapshots
"""
SNAPSHOTS = "# components:"  # the line in kustomization.yaml that is a value here

Document = dict[str, Any]


class Values:
    """Values of the chart: where they stand in the templates, and what the manifests have there."""

    def __init__(self) -> None:
        """None yet."""
        self.defaults: Document = {}
        self.marks: dict[str, str] = {}

    def take(self, holder: Any, key: Any, name: str, expression: str = "") -> None:
        """Make what `holder` has at `key` the value `name`, such as `metadata.replicas`."""
        path, level = name.split("."), self.defaults
        for part in path[:-1]:
            level = level.setdefault(part, {})
        level.setdefault(path[-1], holder[key])
        holder[key] = self.mark(expression or f".Values.{name} | toJson")

    def mark(self, expression: str) -> str:
        """A word that becomes `expression` once the document is text."""
        word = f"VALUE{len(self.marks):03}"
        self.marks[word] = f"{{{{ {expression} }}}}"
        return word


def render(*, snapshots: bool) -> list[Document]:
    """What `kubectl apply -k deploy/k8s` applies; raises `CalledProcessError`."""
    with tempfile.TemporaryDirectory() as scratch:
        copy = Path(scratch, "k8s")
        shutil.copytree(HERE, copy, ignore=shutil.ignore_patterns("generated", "chart"))
        (copy / "base/generated").mkdir()
        for names in GENERATED.values():
            for name in names:
                (copy / "base/generated" / name).touch()
        if snapshots:
            file = copy / "kustomization.yaml"
            file.write_text(file.read_text().replace(SNAPSHOTS, SNAPSHOTS[2:]))
        done = subprocess.run(  # noqa: S603 - reads files of ours
            ["kubectl", "kustomize", str(copy)],  # noqa: S607 - wherever it is
            check=True,
            capture_output=True,
        )
        return [document for document in yaml.safe_load_all(done.stdout) if document]


def containers(document: Document) -> Iterator[Document]:
    """All containers of a document's pods."""
    pod = document.get("spec", {}).get("template", {}).get("spec", {})
    yield from (*pod.get("initContainers", ()), *pod.get("containers", ()))


def insert(document: Document, values: Values) -> None:
    """Put values into a document."""
    kind, name = document["kind"], document["metadata"]["name"]
    for container in containers(document):
        if container["image"] == IMAGE:
            values.take(container, "image", "image")
    if kind == "StatefulSet":
        values.take(document["spec"], "replicas", f"{name}.replicas")
        (container,) = document["spec"]["template"]["spec"]["containers"]
        values.take(container, "resources", f"{name}.resources")
        (claim,) = document["spec"]["volumeClaimTemplates"]
        values.take(claim["spec"]["resources"]["requests"], "storage", f"{name}.storage")
        claim["spec"]["storageClassName"] = None
        storage_class = f"{name}.storageClass"
        values.take(claim["spec"], "storageClassName", storage_class)
    if kind == "NetworkPolicy":
        monitoring = document["spec"]["ingress"][1]["from"][0]["namespaceSelector"]["matchLabels"]
        values.take(monitoring, "kubernetes.io/metadata.name", "monitoringNamespace")
    if kind == "Namespace":  # with it go the claims, and with them all data
        document["metadata"]["annotations"] = {"helm.sh/resource-policy": "keep"}
    if name in GENERATED and kind in ("ConfigMap", "Secret"):
        document.pop("data", None)
        field = "binaryData" if kind == "ConfigMap" else "data"
        document[field] = {
            file: values.mark(f'include "dfs.generated" (list . "{file}")')
            for file in GENERATED[name]
        }


def make() -> dict[str, str]:
    """All files of the chart that are made, by their names in it."""
    values = Values()
    plain, full = ({_name(d): d for d in render(snapshots=on)} for on in (False, True))
    for document in (*plain.values(), *full.values()):
        insert(document, values)
    by_file: dict[str, list[str]] = {}
    for name, document in full.items():
        text = _text(document)
        if name not in plain:
            text = f"{{{{- if .Values.snapshots }}}}\n{text}{{{{- end }}}}\n"
        elif _text(plain[name], values) != _text(document, values):
            text = (
                f"{{{{- if .Values.snapshots }}}}\n{text}"
                f"{{{{- else }}}}\n{_text(plain[name])}{{{{- end }}}}\n"
            )
        by_file.setdefault(_file(document), []).append(text)
    values.defaults["snapshots"] = False
    files = {}
    for file, texts in by_file.items():
        text = "---\n".join(texts)
        for word, expression in values.marks.items():
            text = text.replace(word, expression)
        files[f"templates/{file}.yaml"] = HEAD + text
    defaults = yaml.safe_dump(values.defaults, sort_keys=False)
    return {**files, "values.yaml": f"{HEAD.replace('../../', '../')}{ABOUT}{defaults}"}


def _text(document: Document, values: Values | None = None) -> str:
    """The document; with `values`, as it is once these are in."""
    text = yaml.safe_dump(document, sort_keys=False, width=1000)
    for word, expression in values.marks.items() if values else ():
        text = text.replace(word, expression)
    return text


def _name(document: Document) -> tuple[str, str]:
    return document["kind"], document["metadata"]["name"]


def _file(document: Document) -> str:
    labels = document["metadata"].get("labels", {})
    return str(labels.get("app.kubernetes.io/name") or document["kind"].lower())


def write(say: Callable[[str], object]) -> None:
    """Bring the chart up to date."""
    made = make()
    for old in (HERE / "chart/templates").glob("*.yaml"):
        if f"templates/{old.name}" not in made:
            old.unlink()
    for name, text in made.items():
        (HERE / "chart" / name).write_text(text)
        say(f"{HERE / 'chart' / name}\n")


if __name__ == "__main__":
    write(sys.stdout.write)
