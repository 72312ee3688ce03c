"""Certificates with chosen names, dates and constraints."""

import datetime
import ipaddress

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

PEM = serialization.Encoding.PEM


class Certificate:
    """Has the `certificate` and `key` paths of `servers.Tls`. Self-signed without `issuer`."""

    def __init__(self, path, issuer=None, is_ca=False, days=2, name=None, private=None, more=()):
        self.private = private or ec.generate_private_key(ec.SECP256R1())
        self.subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, path.name)])
        issuer, now = issuer or self, datetime.datetime.now(datetime.UTC)
        host = x509.DNSName(name) if name else x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
        builder = (
            x509.CertificateBuilder(issuer.subject, self.subject, self.private.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(days=9))
            .not_valid_after(now + datetime.timedelta(days=days))
            .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
            .add_extension(x509.SubjectAlternativeName([host]), critical=False)
        )
        for extension, is_critical in more:
            builder = builder.add_extension(extension, is_critical)
        self.signed = builder.sign(issuer.private, hashes.SHA256())
        self.certificate, self.key = path.with_suffix(".crt"), path.with_suffix(".key")
        self.certificate.write_bytes(self.signed.public_bytes(PEM))
        self.key.write_bytes(self.key_pem(serialization.NoEncryption()))

    def key_pem(self, encryption, form=serialization.PrivateFormat.PKCS8):
        return self.private.private_bytes(PEM, form, encryption)
