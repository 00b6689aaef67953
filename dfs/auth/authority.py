"""The cluster's certificate authority, which creates the files that `credentials.py` reads.

Its file holds a private key and a self-signed certificate. The key can impersonate any identity, so
only metadata nodes, which see all data anyway, store it (mode 0600). `cryptography` is imported
lazily, because most processes never sign anything.
"""

import datetime as dt
from pathlib import Path
from typing import TYPE_CHECKING

from dfs.errors import ConfigError, InvalidArgument
from dfs.system.usertext import read_pem

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

FILE = "authority.pem"
# Certificates never expire (RFC 5280, 4.1.2.5). The cluster revokes access instead.
_ALWAYS = (
    dt.datetime(2000, 1, 1, tzinfo=dt.UTC),
    dt.datetime(9999, 12, 31, 23, 59, 59, tzinfo=dt.UTC),
)


class CertificateAuthority:
    """Signs the certificates of one cluster."""

    def __init__(self, pem: bytes) -> None:
        """Parse the content of the authority's file; raises `ConfigError`."""
        from cryptography import x509
        from cryptography.hazmat.primitives.asymmetric import ec
        from cryptography.hazmat.primitives.serialization import load_pem_private_key

        self.pem = pem
        try:
            key = load_pem_private_key(pem, None)
            self._certificate = x509.load_pem_x509_certificate(pem)
        except (ValueError, TypeError) as e:
            raise ConfigError(f"the cluster's certificate authority is damaged: {e}") from e
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ConfigError(
                "the cluster's certificate authority is damaged: its key has an unsupported type"
            )
        self._key = key

    @classmethod
    def create(cls, cluster_id: bytes) -> CertificateAuthority:
        """Create an authority with a new key."""
        from cryptography import x509
        from cryptography.hazmat.primitives.asymmetric import ec

        key = ec.generate_private_key(ec.SECP256R1())
        name = _name(f"dfs cluster {cluster_id.hex()}")
        usage = x509.KeyUsage(
            digital_signature=False,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            key_cert_sign=True,
            crl_sign=False,
            encipher_only=False,
            decipher_only=False,
        )
        certificate = (
            _builder(name, name, key.public_key())
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(
                x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False
            )
        )
        return cls(_private(key) + _public(_signed(certificate, key)))

    def credential(self, uri: str) -> bytes:
        """Create the content of a credential file for the identity in a `PeerIdentity` URI."""

        private, public = new_key()
        return private + self.certify(public, uri)

    @property
    def certificate(self) -> bytes:
        """The authority's own certificate, as PEM."""
        return _public(self._certificate)

    def certify(self, public: bytes, uri: str) -> bytes:
        """Sign a DER public key and return the certificate chain; raises `InvalidArgument`."""
        from cryptography import x509
        from cryptography.hazmat.primitives.asymmetric import ec
        from cryptography.hazmat.primitives.serialization import load_der_public_key

        try:
            key = load_der_public_key(public)
        except ValueError as e:
            raise InvalidArgument(f"not a valid public key: {e}") from e
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise InvalidArgument("only elliptic-curve keys can be certified")
        certificate = (
            _builder(_name("dfs"), self._certificate.subject, key)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(
                x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]), critical=False
            )
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
                critical=False,
            )
        )
        return _public(_signed(certificate, self._key)) + self.certificate


def new_key() -> tuple[bytes, bytes]:
    """A private key (PEM) and its public one (DER)."""
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return _private(key), public


def read(path: Path) -> CertificateAuthority:
    """The authority in a file; raises `ConfigError`, `FileNotFoundError`."""
    try:
        return CertificateAuthority(read_pem(path))
    except FileNotFoundError:
        raise
    except OSError as e:
        raise ConfigError(f"{path} cannot be read: {e.strerror}") from e


def _name(text: str) -> "x509.Name":
    from cryptography import x509

    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)])


def _builder(
    subject: "x509.Name", issuer: "x509.Name", key: "ec.EllipticCurvePublicKey"
) -> "x509.CertificateBuilder":
    from cryptography import x509

    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_ALWAYS[0])
        .not_valid_after(_ALWAYS[1])
    )


def _signed(
    builder: "x509.CertificateBuilder", key: "ec.EllipticCurvePrivateKey"
) -> "x509.Certificate":
    from cryptography.hazmat.primitives.hashes import SHA256

    return builder.sign(key, SHA256())


def _private(key: "ec.EllipticCurvePrivateKey") -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _public(certificate: "x509.Certificate") -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding

    return certificate.public_bytes(Encoding.PEM)
