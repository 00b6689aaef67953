"""The examples of deploy/k8s, on volumes that the CSI driver makes and mounts for their claims.

What Kubernetes does with a manifest is done here, with the programs of this machine instead of those
of images.  Each staging is a machine of its own.
"""

import grp
import os
import signal
import subprocess
from contextlib import ExitStack
from functools import partial

import pytest
import yaml

from dfs.csi.identity import NAME
from tests.support.hosts.containers import REPO
from tests.support.hosts.process_groups import end_group
from tests.support.services.csidriver import GIB, Pod, mode, running
from tests.support.services.postgresserver import AS_POSTGRES, Postgres, directory
from tests.support.waiting import wait_until

K8S = REPO / "deploy/k8s"
ACCESS = {
    "ReadWriteMany": "MULTI_NODE_MULTI_WRITER",
    "ReadWriteOncePod": "SINGLE_NODE_SINGLE_WRITER",
}

pytestmark = [pytest.mark.mount, pytest.mark.full]


@pytest.fixture
def machine(shared_cluster):
    """Starts the driver and the mount service of one more machine."""
    with ExitStack() as stack:
        yield lambda: stack.enter_context(running(stack.enter_context(directory()), shared_cluster))


@pytest.fixture
def driver(machine):
    return machine()


def objects(path):
    return [d for d in yaml.safe_load_all((K8S / path).read_text()) if d]


def find(path, kind):
    (found,) = (d for d in objects(path) if d["kind"] == kind)
    return found


def claimed(driver, claim, group):
    """A volume of the claim's class; returns it, and how pods of that fsGroup use it."""
    spec = claim["spec"]
    classes = {d["metadata"]["name"]: d for d in objects("base/csi.yaml")}
    wanted = classes[spec["storageClassName"]]
    assert wanted["provisioner"] == NAME
    (access,) = spec["accessModes"]
    size = int(spec["resources"]["requests"]["storage"].removesuffix("Gi")) * GIB
    parameters = wanted.get("parameters", {})
    name, access = claim["metadata"]["name"], ACCESS[access]
    made = driver.create(name, size, mode(access), parameters=parameters)
    return made.volume_id, mode(access, volume_mount_group=str(group))


def writers(log):
    """The writers of the file, taken from the last word of each line."""
    lines = log.read_text().splitlines() if log.exists() else []
    return {line.split()[-1] for line in lines}


def test_pods_on_all_machines_write_to_one_file(driver):
    spec = find("example/claim.yaml", "Deployment")["spec"]
    template = spec["template"]["spec"]
    who = template["securityContext"]
    (container,) = template["containers"]
    (place,) = container["volumeMounts"]
    claim = find("example/claim.yaml", "PersistentVolumeClaim")
    volume, capability = claimed(driver, claim, who["fsGroup"])
    names = [f"shared-{i}" for i in range(spec["replicas"])]
    pods, programs = [], []
    try:
        for name in names:
            pods.append(Pod(driver, volume, name, capability, name).stage())
            where = f"{pods[-1].publish()}/"
            program = subprocess.Popen(
                [word.replace(f"{place['mountPath']}/", where) for word in container["command"]],
                user=who["runAsUser"],
                group=who["runAsGroup"],
                extra_groups=[who["fsGroup"]],
                env={"PATH": os.defpath, "HOSTNAME": name},
                start_new_session=True,
            )
            programs.append(program)

        def all_have_written(pod):
            assert [program.poll() for program in programs] == [None] * len(programs)
            return writers(pod.where / "log") == {*names}

        for pod in pods:
            wait_until(partial(all_have_written, pod), 60, "all have written")
    finally:
        for program in programs:
            end_group(program)
        for pod in pods:
            pod.end()


@pytest.mark.needs("postgres")
def test_postgres_recovers_when_its_machine_is_lost(driver, machine):
    spec = find("example/postgres.yaml", "StatefulSet")["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    (claim,) = spec["volumeClaimTemplates"]
    group = grp.getgrnam(AS_POSTGRES["group"]).gr_gid  # the image has another number for it
    volume, capability = claimed(driver, claim, group)
    environment = {e["name"]: e.get("value") for e in container["env"]}
    (place,) = (m for m in container["volumeMounts"] if m["name"] == claim["metadata"]["name"])

    def started(driver):
        pod = Pod(driver, volume, "postgres", capability).stage()
        below = os.path.relpath(environment["PGDATA"], place["mountPath"])
        return pod, Postgres(driver.base, pod.publish() / below, *container["args"])

    pod, server = started(driver)
    server.create().start()
    server.sql("CREATE TABLE kept (n int); INSERT INTO kept VALUES (1)")
    holder = driver.mounts.holder(pod.staging)
    driver.mounts.end()
    os.kill(holder, signal.SIGKILL)
    server.kill()
    pod, server = started(machine())
    server.start()
    try:
        assert server.sql("TABLE kept") == "1"
    finally:
        server.kill()
        pod.end()
