"""A private CA and the brokers' certificates. Renewal keeps the keys, so clients need no new files."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tq.admin.deployment.errors import InitFailed
from tq.admin.deployment.files import PRIVATE, PUBLIC, Writer
from tq.admin.deployment.nodes import address_of, node_id_of
from tq.host import paths

CA_CERTIFICATE, CA_KEY = "ca.pem", "secrets/ca.key"
CA_LIFETIME = timedelta(days=3650)
HOST_LIFETIME = timedelta(days=820)
"""How long a host's certificate is valid. Apple's systems reject one that lasts over 825 days."""
RENEWAL_PERIOD = timedelta(days=90)
"""How soon before its expiry a certificate is renewed. Longer than the 30 days at which alerts start."""
CLOCK_SKEW = timedelta(days=1)


class Authority:
    """The deployment's CA. Its key is read only to sign, so it can be kept offline between renewals."""

    def __init__(self, writer: Writer, now: datetime) -> None:
        """Load the CA or create it. Raises InitFailed or OSError."""
        self._writer = writer
        self._now = now
        path = writer.root / CA_CERTIFICATE
        if not paths.exists(path):
            writer.create(CA_KEY, _new_key(), PRIVATE)
            self._sign_itself(_load_key(writer.root / CA_KEY))
        self._certificate = _load_certificate(path)

    def ensure_certificate(self, host: str, proxies: Sequence[str], *, renew: bool) -> datetime:
        """Issue a certificate if the host's is missing, unusable, due or misnamed. Returns its expiry."""
        names = x509.SubjectAlternativeName(map(_alternative_name, dict.fromkeys((host, *proxies))))
        key_name, name = f"hosts/{host}/broker.key", f"hosts/{host}/broker.pem"
        key_path, path = self._writer.root / key_name, self._writer.root / name
        if paths.exists(path) and paths.exists(key_path) and not renew:
            certificate = _load_certificate(path)
            if self._is_current(certificate, _load_key(key_path), names):
                key_path.chmod(PRIVATE)
                return certificate.not_valid_after_utc
        ca_key = self._signing_key(host)
        self._writer.create(key_name, _new_key(), PRIVATE)
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]  # peers dial each other
        certificate = (
            self._builder(_name(node_id_of(host)), _load_key(key_path), ca_key, HOST_LIFETIME, is_ca=False)
            .issuer_name(self._certificate.subject)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(names, critical=False)
            .sign(ca_key, hashes.SHA256())
        )
        self._writer.replace(name, _pem(certificate), PUBLIC)
        return certificate.not_valid_after_utc

    def _is_current(
        self,
        certificate: x509.Certificate,
        key: ec.EllipticCurvePrivateKey,
        names: x509.SubjectAlternativeName,
    ) -> bool:
        try:
            certificate.verify_directly_issued_by(self._certificate)
        except ValueError, TypeError, InvalidSignature:
            return False
        is_due = certificate.not_valid_after_utc - self._now < RENEWAL_PERIOD
        has_names = any(extension.value == names for extension in certificate.extensions)
        return certificate.public_key() == key.public_key() and has_names and not is_due

    def _signing_key(self, host: str) -> ec.EllipticCurvePrivateKey:
        """Load the CA's key, and extend the CA if it would not outlive a new certificate."""
        path = self._writer.root / CA_KEY
        if not paths.exists(path):
            raise InitFailed(f"{host} needs a new certificate, but {path} is missing; put it back")
        key = _load_key(path)
        if key.public_key() != self._certificate.public_key():
            raise InitFailed(f"{path} is not the key of {CA_CERTIFICATE}; restore both from the same copy")
        if self._certificate.not_valid_after_utc < self._now + HOST_LIFETIME:
            self._sign_itself(key)
        return key

    def _sign_itself(self, key: ec.EllipticCurvePrivateKey) -> None:
        # The name depends only on the key, so a renewed CA verifies the certificates of the previous one.
        identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        name = _name(f"tq CA {identifier.digest.hex()[:12]}")
        builder = self._builder(name, key, key, CA_LIFETIME, is_ca=True).issuer_name(name)
        self._certificate = builder.sign(key, hashes.SHA256())
        path = self._writer.root / CA_CERTIFICATE
        # While a CA is being replaced, the file has a second one that the nodes must keep trusting.
        others = x509.load_pem_x509_certificates(path.read_bytes())[1:] if paths.exists(path) else []
        self._writer.replace(CA_CERTIFICATE, "".join(map(_pem, (self._certificate, *others))), PUBLIC)

    def _builder(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePrivateKey,
        ca_key: ec.EllipticCurvePrivateKey,
        lifetime: timedelta,
        *,
        is_ca: bool,
    ) -> x509.CertificateBuilder:
        """Start a certificate with the extensions that Python's strict verification requires."""
        usage = x509.KeyUsage(
            digital_signature=not is_ca,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            key_cert_sign=is_ca,
            crl_sign=is_ca,
            encipher_only=False,
            decipher_only=False,
        )
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(self._now - CLOCK_SKEW)
            .not_valid_after(self._now + lifetime)
            .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(issuer, critical=False)
        )


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _alternative_name(host: str) -> x509.GeneralName:
    address = address_of(host)
    return x509.IPAddress(address) if address else x509.DNSName(host)


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def _new_key() -> str:
    key = ec.generate_private_key(ec.SECP256R1())
    form = serialization.PrivateFormat.PKCS8
    return key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()).decode()


def _load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    text = f"{path} is not an unencrypted EC private key in PEM format; restore it"
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise InitFailed(text) from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise InitFailed(text)
    return key


def _load_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError as error:
        raise InitFailed(f"{path} is not a PEM certificate; delete it, and init issues a new one") from error
