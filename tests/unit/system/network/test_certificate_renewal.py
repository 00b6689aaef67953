"""The gateway and the dashboard serve a renewed certificate without a restart."""

import datetime as dt
import errno
import ssl
import subprocess

import pytest
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from dfs.system.network.listen_options import load_tls


def issue(certificate, key):
    command = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=dfs"]
    subprocess.run([*command, "-out", certificate, "-keyout", key], check=True, capture_output=True)
    return ssl.PEM_cert_to_DER_cert(certificate.read_text())


async def served(context, name):
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
    near, far = trio.testing.memory_stream_pair()
    client = trio.SSLStream(near, trusting, server_hostname=name)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.SSLStream(far, context, server_side=True).do_handshake)
        await client.do_handshake()
    return client.getpeercert(binary_form=True)


@pytest.mark.parametrize("name", [None, "dfs"])
async def test_a_new_certificate_is_served_once_its_key_is_there(tmp_path, name):
    certificate, key, new_key = (tmp_path / file for file in ("certificate", "key", "new"))
    old = issue(certificate, key)
    context = load_tls(certificate, key)
    new = issue(certificate, new_key)
    assert await served(context, name) == old
    new_key.replace(key)
    assert await served(context, name) == new


async def test_a_passing_failure_does_not_pin_the_old_certificate(tmp_path, monkeypatch, caplog):
    def exhausted(*_, **__):
        raise OSError(errno.EMFILE, "Too many open files")

    files = tmp_path / "certificate", tmp_path / "key"
    old, context, new = issue(*files), load_tls(*files), issue(*files)
    with monkeypatch.context() as patch:
        patch.setattr(ssl.SSLContext, "load_cert_chain", exhausted)
        assert await served(context, None) == await served(context, None) == old
    assert await served(context, None) == new
    assert caplog.text.count("previous certificate") == 1


@pytest.mark.parametrize(
    ("years", "warning"),
    [
        ((2001, 2002), "expired on 2002-01-01"),
        ((2201, 2202), "is not valid before 2201-01-01"),
        ((2001, 2202), None),
    ],
)
def test_a_certificate_outside_its_dates_gets_a_warning(tmp_path, caplog, years, warning):
    certificate, key = tmp_path / "certificate", tmp_path / "key"
    name = x509.load_der_x509_certificate(issue(certificate, key)).subject
    private = serialization.load_pem_private_key(key.read_bytes(), None)
    dates = [dt.datetime(year, 1, 1, tzinfo=dt.UTC) for year in years]
    dated = x509.CertificateBuilder(name, name, private.public_key(), 1, *dates).sign(private, None)
    certificate.write_bytes(dated.public_bytes(serialization.Encoding.PEM))
    assert load_tls(certificate, key) is not None
    assert [warning in message for message in caplog.messages] == [True] * bool(warning)
