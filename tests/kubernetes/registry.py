"""The lab's image registry, from which nodes pull again what kubelet has garbage-collected.

`push` stores images in a directory, and `python registry.py DIRECTORY ADDRESS` serves them.
"""

import json
import sys
import tarfile
import tempfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote, urlsplit

PORT = 5000


def push(directory, image):
    blobs = directory / "blobs/sha256"
    with tempfile.TemporaryFile() as archive:
        image.write(archive, [f"sha256:{blob.name}" for blob in blobs.glob("*")])
        archive.seek(0)
        with tarfile.open(fileobj=archive) as tar:
            tar.extractall(directory)
    (manifest,) = json.loads((directory / "index.json").read_text())["manifests"]
    _tag(directory, image.full_name.partition("/")[2]).write_text(manifest["digest"])


def _tag(directory, name):
    return directory / f"tag-{quote(name, safe='')}"


class PullHandler(BaseHTTPRequestHandler):
    """Answers /v2/NAME/manifests/REFERENCE and /v2/NAME/blobs/DIGEST."""

    def do_GET(self):
        directory = self.server.directory
        name, kind, digest = urlsplit(self.path).path.removeprefix("/v2/").rsplit("/", 2)
        if (tag := _tag(directory, f"{name}:{digest}")).exists():
            digest = tag.read_text()
        blob = directory / "blobs/sha256" / digest.removeprefix("sha256:")
        if not blob.is_file():
            self.send_error(404)
            return
        self.send_response(200)
        if kind == "manifests":
            default = "application/vnd.oci.image.manifest.v1+json"
            self.send_header("Content-Type", json.loads(blob.read_text()).get("mediaType", default))
        self.send_header("Content-Length", blob.stat().st_size)
        self.send_header("Docker-Content-Digest", digest)
        self.end_headers()
        if self.command == "GET":
            with blob.open("rb") as file:
                self.connection.sendfile(file)

    def do_HEAD(self):
        self.do_GET()


if __name__ == "__main__":
    server = ThreadingHTTPServer((sys.argv[2], PORT), PullHandler)
    server.directory = Path(sys.argv[1])
    server.serve_forever()
