"""A server certificate as a company's CA issues it: with RSA keys, and through an intermediate CA."""

import datetime as dt
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

_CA_USAGE = x509.KeyUsage(*[False] * 5, *[True] * 2, *[False] * 2)  # signs certificates and CRLs
_NAMES = (x509.DNSName("nats"), x509.DNSName("localhost"), x509.IPAddress(ipaddress.ip_address("127.0.0.1")))


def _issue(common_name, issuer, days, *extensions):
    key = rsa.generate_private_key(65537, 2048)
    name = x509.Name.from_rfc4514_string(f"CN={common_name}")
    issuer_name, issuer_key = (issuer[0].subject, issuer[1]) if issuer else (name, key)
    now = dt.datetime.now(dt.UTC)
    builder = x509.CertificateBuilder(
        issuer_name,
        name,
        key.public_key(),
        x509.random_serial_number(),
        now - dt.timedelta(1),
        now + dt.timedelta(days),
    )
    for extension in (
        *extensions,
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()),
    ):
        builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
    return builder.sign(issuer_key, hashes.SHA256()), key


def issue_certificate(directory: Path, days: int = 90, names=_NAMES) -> Path:
    """Create the directory with ca.pem, server.pem and server-key.pem, and return it."""
    as_ca = x509.BasicConstraints(ca=True, path_length=None), _CA_USAGE
    root = _issue("Example Root", None, 3650, *as_ca)
    intermediate = _issue("Example Issuing CA", root, 1000, *as_ca)
    server, key = _issue("node1.example.com", intermediate, days, x509.SubjectAlternativeName(names))
    directory.mkdir()
    (directory / "ca.pem").write_bytes(root[0].public_bytes(Encoding.PEM))
    (directory / "server.pem").write_bytes(b"".join(c.public_bytes(Encoding.PEM) for c in (server, intermediate[0])))
    (directory / "server-key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return directory
