"""The S3 gateway. Each step has its own, because an idle session would block rollbacks."""

import contextlib
import json

import httpx

from dfs.s3.server import serving
from dfs.s3.settings import GatewaySettings
from dfs.system.scheduling.trio_thread import TrioThread
from tests.combined.actions import Action, Pick, check
from tests.combined.compare import expect
from tests.combined.features.files import Put, volume_for_commands
from tests.combined.model import DIRECTORY, PATHS, File
from tests.combined.rig import QUORUM_TIMEOUT, S3_USER
from tests.support.services.s3gateway import REGION, s3_client
from tests.support.services.servingcommand import TIMEOUT


@contextlib.contextmanager
def gateway(rig, volume):
    """Yields a client of a gateway that has the volume's key."""
    saved = rig.cluster.dir / "access-key.json"
    if not saved.exists():
        rig.dfs("user", "add", S3_USER, "--admin", "-o", rig.user_file(S3_USER))
        saved.write_bytes(rig.dfs("user", "key", "add", S3_USER, "--json"))
    key = [json.loads(saved.read_text())[name] for name in ("access_key_id", "secret_access_key")]
    settings = GatewaySettings(
        host="127.0.0.1",
        port=0,
        tls=None,
        behind_proxy=False,
        metrics=None,
        audit_log=None,
        region=REGION,
        max_requests=8,
        timeout=QUORUM_TIMEOUT,
        umask=0o022,  # as for the other ways to write
    )
    rig.visibility.sync(volume)
    with (
        rig.key_in_environment(volume) as cluster,
        contextlib.closing(TrioThread(serving(cluster, settings))) as thread,
        contextlib.closing(s3_client(thread.value, key)) as client,
    ):
        yield client


class PutObject(Put):
    """A conditional write, in one request or as a multipart upload, or an upload from a form."""

    path = Pick(PATHS)
    multipart = Pick([False, True])

    def perform(self, rig, model):
        volume, data = model.volumes[self.volume], self.data(self.size)
        place, condition = {"Bucket": self.volume, "Key": self.path}, {"IfNoneMatch": "*"}
        with gateway(rig, volume) as s3:
            if self.path in volume.tree.files:
                condition = {"IfMatch": s3.head_object(**place)["ETag"]}
            if self.multipart:
                place["UploadId"] = s3.create_multipart_upload(**place)["UploadId"]
                etag = s3.upload_part(**place, PartNumber=1, Body=data)["ETag"]
                parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
                s3.complete_multipart_upload(**place, **condition, MultipartUpload=parts)
            elif self.number % 3 == 0:
                form = s3.generate_presigned_post(self.volume, self.path)
                body = {"data": form["fields"], "files": {"file": data}}
                httpx.post(form["url"], **body, trust_env=False, timeout=TIMEOUT).raise_for_status()
            else:
                s3.put_object(**place, **condition, Body=data)
        rig.visibility.changed_names(None, volume)

    def new_file(self, data=b""):
        return File(f"file{self.number}", 0o644, data)

    def update(self, model):
        tree = model.volumes[self.volume].tree
        replaced = tree.files.get(self.path)
        super().update(model)
        if replaced:
            tree.files[self.path].mode = replaced.mode
        tree.orphan_bytes += self.size * self.multipart
        if self.path not in tree.paths():
            tree.directories.append(DIRECTORY)


class DeleteObject(Action):
    """It also deletes the key of the directory, which removes the directory if it is empty."""

    weight = 0.5
    volume = Pick(volume_for_commands)
    path = Pick(lambda model, step: model.volumes[step.volume].tree.files)

    def allowed(self, model):
        return all(handle.directory != DIRECTORY for handle in model.handles.values())

    def perform(self, rig, model):
        with gateway(rig, model.volumes[self.volume]) as s3:
            s3.delete_object(Bucket=self.volume, Key=self.path)
            if "/" in self.path:
                s3.delete_object(Bucket=self.volume, Key=f"{DIRECTORY}/")
        rig.visibility.changed_names(None, model.volumes[self.volume])

    def update(self, model):
        volume = model.volumes[self.volume]
        del volume.tree.files[self.path]
        if "/" in self.path and not volume.tree.listing(DIRECTORY):
            volume.tree.directories.remove(DIRECTORY)
        volume.touched = True


@check
def objects(rig, model, volume):
    """The objects are the files, and no ETag ever stands for two contents."""
    tree = volume.tree
    expected = {f"{name}/": b"" for name in tree.directories if name and not tree.listing(name)}
    expected |= {path: file.data for path, file in tree.files.items()}
    with gateway(rig, volume) as s3:
        listed = s3.list_objects_v2(Bucket=volume.name).get("Contents", [])
        expect(f"keys of {volume.name}", [each["Key"] for each in listed], sorted(expected))
        for (key, data), entry in zip(sorted(expected.items()), listed, strict=True):
            found = s3.get_object(Bucket=volume.name, Key=key)
            expect(f"listed size of {key}", entry["Size"], len(data))
            expect(f"object {key}", found["Body"].read(), data)
            expect(
                f"content with the ETag of {key}", data, rig.etags.setdefault(found["ETag"], data)
            )
