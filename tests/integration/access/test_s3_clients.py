"""Real S3 clients write, list and read through the gateway, over HTTP and over HTTPS.

The scheme matters, because most clients encode and sign their bodies differently with TLS.
"""

import hashlib
import io
import json
import os
import ssl
import subprocess
import sys
from random import Random

import httpx
import pytest

from tests.support.clusters.localcluster import LocalCluster
from tests.support.plugins.needs import program_path
from tests.support.services.s3gateway import REGION, TIMEOUT, GatewayProcess, add_user

pytestmark = [pytest.mark.realtime, pytest.mark.full]

LARGE = Random(1).randbytes((8 << 20) + 12345)  # above every client's threshold for multipart
TREE = {
    "empty": b"",
    "large": LARGE,
    "a/b/deep": LARGE[:70_000],
    "a-b": b"sorts before the directory",
    "odd/a b+c%20d&e=f?#<'>~(1)*": b"punctuation",
    "odd/서울 é": b"Unicode",
}


class Workbench:
    """One test's bucket, directory and environment. The user has only a grant for the bucket."""

    def __init__(self, cluster, gateway, certificate, directory, bucket):
        self.cluster, self.directory, self.bucket = cluster, directory, bucket
        self.url, self.certificate = gateway.url, str(certificate)
        cluster.dfs("volume", "create", bucket)
        self.key = add_user(cluster, bucket, "--grant", f"{bucket}:rw")
        self.boto3 = gateway.client(self.key, verify=certificate)
        self.env = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "LANG": "C.UTF-8",
            "AWS_ACCESS_KEY_ID": self.key[0],
            "AWS_SECRET_ACCESS_KEY": self.key[1],
            "AWS_ENDPOINT_URL": self.url,
            "AWS_DEFAULT_REGION": REGION,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_MAX_ATTEMPTS": "1",
            "SSL_CERT_FILE": self.certificate,
        }
        for name, content in TREE.items():
            (directory / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / "tree" / name).write_bytes(content)

    def run(self, *command):
        done = subprocess.run(
            command,
            cwd=self.directory,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == 0, (command, done.stdout, done.stderr)
        return done.stdout

    def program(self, name):
        """A function that runs a client with the words of a line as its arguments."""
        path = program_path(name)
        return lambda line: self.run(path, *line.replace("BUCKET", self.bucket).split())

    def files(self, name):
        root = self.directory / name
        return {str(p.relative_to(root)): p.read_bytes() for p in root.rglob("*") if p.is_file()}

    def names_in_volume(self, path="/"):
        return set(self.cluster.dfs("ls", f"{self.bucket}:{path}").stdout.split()) - {".dfs-s3"}

    def fetch(self, method, url, **options):
        trusted = ssl.create_default_context(cafile=self.certificate)
        answer = httpx.request(
            method, url, verify=trusted, trust_env=False, timeout=TIMEOUT, **options
        )
        return answer.raise_for_status().content


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    made = LocalCluster(tmp_path_factory.mktemp("clients"), nodes=1)
    try:
        made.init().up()
        yield made
    finally:
        made.destroy()


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    path = tmp_path_factory.mktemp("tls") / "gateway.crt"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3"
    command += " -addext subjectAltName=IP:127.0.0.1 -out gateway.crt -keyout gateway.key"
    subprocess.run(command.split(), cwd=path.parent, check=True, capture_output=True)
    return path


@pytest.fixture(scope="module", params=["http", "https"])
def gateway(request, cluster, certificate):
    tls = "--tls-cert", certificate, "--tls-key", certificate.with_suffix(".key")
    with GatewayProcess(cluster, *(tls if request.param == "https" else ())) as running:
        assert running.url.startswith(f"{request.param}://127.0.0.1:")
        yield running


@pytest.fixture
def bench(request, cluster, gateway, certificate, tmp_path):
    bucket = f"{request.function.__name__.replace('_', '-')}-{gateway.url.split(':')[0]}"
    return Workbench(cluster, gateway, certificate, tmp_path, bucket)


def test_boto3_works_with_the_gateway(bench):
    s3, where = bench.boto3, {"Bucket": bench.bucket, "Key": "odd/a b+é"}
    for algorithm in ("CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"):
        put = s3.put_object(**where, Body=LARGE[:200_000], ChecksumAlgorithm=algorithm)
        got = s3.get_object(**where, ChecksumMode="ENABLED")
        assert got["Body"].read() == LARGE[:200_000]
        assert got[f"Checksum{algorithm}"] == put[f"Checksum{algorithm}"]
        assert "ContentEncoding" not in got
    s3.upload_fileobj(io.BytesIO(LARGE), **where)
    s3.copy(where, bench.bucket, "copy")
    s3.download_fileobj(bench.bucket, "copy", back := io.BytesIO())
    assert back.getvalue() == LARGE
    listed = s3.list_objects_v2(Bucket=bench.bucket)["Contents"]
    assert [found["Key"] for found in listed] == ["copy", where["Key"]]
    bench.fetch("PUT", s3.generate_presigned_url("put_object", where), content=b"by URL")
    assert bench.fetch("GET", s3.generate_presigned_url("get_object", where)) == b"by URL"


def test_rclone_works_with_the_gateway(bench):
    rclone = bench.program("rclone")
    bench.env |= {"RCLONE_RETRIES": "1", "RCLONE_LOW_LEVEL_RETRIES": "1"}
    small = "upload_cutoff=5M copy_cutoff=5M list_chunk=2"
    rclone(
        f"config create dfs s3 provider=Other env_auth=true endpoint={bench.url} region={REGION} {small}"
    )
    rclone("sync tree dfs:BUCKET/tree")
    assert hashlib.md5(LARGE).hexdigest() in rclone("md5sum dfs:BUCKET/tree")
    rclone("check --fast-list tree dfs:BUCKET/tree")
    os.utime(bench.directory / "tree/a-b", (10**9, 10**9))  # rclone then replaces only metadata
    rclone("sync tree dfs:BUCKET/tree")
    rclone("move dfs:BUCKET/tree dfs:BUCKET/moved")
    rclone("copy dfs:BUCKET/moved back")
    assert bench.files("back") == TREE
    assert (bench.directory / "back/a-b").stat().st_mtime == 10**9
    # The ETag of a file from another interface must not be mistaken for its MD5.
    bench.cluster.dfs("put", "-f", bench.directory / "tree/a-b", f"{bench.bucket}:/moved/a-b")
    rclone("check tree dfs:BUCKET/moved")
    rclone("purge dfs:BUCKET/moved")
    assert not bench.names_in_volume()


def test_restic_works_with_the_gateway(bench):
    restic = bench.program("restic")
    bench.env |= {"RESTIC_REPOSITORY": f"s3:{bench.url}/{bench.bucket}/r", "RESTIC_PASSWORD": "x"}
    restic("init")
    extra = bench.directory / "tree/extra"
    extra.write_bytes(LARGE[::-4])
    restic("backup tree")
    extra.unlink()
    restic("backup tree")
    assert "repacking packs" in restic("forget --keep-last 1 --prune --max-unused 0")
    assert "no errors were found" in restic("check --read-data")
    restic("restore latest --no-cache --target back")
    assert bench.files("back/tree") == TREE


def test_pyarrow_works_with_the_gateway(bench):
    script = """if True:
        import sys, pyarrow, pyarrow.fs, pyarrow.parquet as parquet
        url, region, root = sys.argv[1:]
        s3 = pyarrow.fs.S3FileSystem(endpoint_override=url, region=region)
        table = pyarrow.table({"n": range(30000), "city": ["a b", "c", "é"] * 10000})
        parquet.write_to_dataset(table, f"{root}/table", ["city"], filesystem=s3)
        back = parquet.read_table(f"{root}/table", filesystem=s3).sort_by("n")
        assert back.to_pydict() == table.to_pydict()
        s3.delete_dir(f"{root}/table")
        pyarrow.fs.copy_files("tree/large", f"{root}/large", destination_filesystem=s3)
        s3.move(f"{root}/large", f"{root}/moved")
    """
    bench.run(sys.executable, "-c", script, bench.url, REGION, bench.bucket)
    assert bench.names_in_volume() == {"moved"}
    assert bench.cluster.dfs("cat", f"{bench.bucket}:/moved", text=False).stdout == LARGE


@pytest.mark.slow
def test_the_aws_cli_works_with_the_gateway(bench):
    aws = bench.program("aws")
    bench.env["AWS_CA_BUNDLE"] = bench.certificate
    assert aws("s3 ls").split()[2:] == [bench.bucket]
    aws("s3 sync tree s3://BUCKET/tree")
    aws("s3 mv --recursive s3://BUCKET/tree s3://BUCKET/moved")
    aws("s3 sync --page-size 2 s3://BUCKET/moved back")
    assert bench.files("back") == TREE
    assert aws("s3 sync back s3://BUCKET/moved") == ""
    assert bench.fetch("GET", aws("s3 presign s3://BUCKET/moved/large").strip()) == LARGE
    aws("s3 rm --recursive s3://BUCKET")
    assert not bench.names_in_volume()


@pytest.mark.slow
def test_duckdb_works_with_the_gateway(bench):
    scheme, address = bench.url.split("://")
    root = f"s3://{bench.bucket}"
    script = f"""
        SET autoinstall_known_extensions = false;
        LOAD httpfs;
        SET ca_cert_file = '{bench.certificate}';
        CREATE SECRET (TYPE s3, KEY_ID '{bench.key[0]}', SECRET '{bench.key[1]}', REGION '{REGION}',
            ENDPOINT '{address}', URL_STYLE 'path', USE_SSL {scheme == "https"});
        SET s3_uploader_max_filesize = '50GB';  -- for parts of 5 MiB
        CREATE TABLE t AS SELECT range AS n, md5(n::text) AS h, n % 3 AS part FROM range(200000);
        COPY t TO '{root}/t' (FORMAT parquet, PARTITION_BY part);
        COPY t TO '{root}/t.csv';
        SELECT count(*) AS same FROM t NATURAL JOIN '{root}/t/*/*.parquet' p NATURAL JOIN '{root}/t.csv' c;
    """
    # conda-forge builds httpfs itself, so it lacks DuckDB's signature. Nothing is downloaded.
    output = bench.run(program_path("duckdb"), "-unsigned", "-json", "-bail", "-c", script)
    assert json.loads(output.splitlines()[-1]) == [{"same": 200000}]
    assert bench.names_in_volume("/t") == {"part=0", "part=1", "part=2"}
