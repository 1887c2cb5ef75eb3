"""Expiry times of the broker's certificates, for metrics and warnings."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from tq.config import BrokerConfig
from tq.telemetry.logs import get_logger

WARNING_PERIOD = timedelta(days=30)

_log = get_logger("tls")


def check_expiry(config: BrokerConfig, now_ms: int) -> dict[str, int]:
    """Return each configured PEM file's earliest expiry in Unix seconds, by setting, and log near ones.

    Call it when the files are loaded: a renewed file has no effect until then.
    """
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    found = {}
    for setting, path in _files_of(config).items():
        try:
            expiry = _earliest_expiry(Path(path))
        except (OSError, ValueError) as error:
            _log.warning("certificate_expiry_unknown", f"cannot read the expiry of {path}: {error}")
            continue
        found[setting] = int(expiry.timestamp())
        if expiry - now < WARNING_PERIOD:
            verb = "expired" if expiry < now else "expires"
            text = f"a certificate in {path} {verb} on {expiry:%Y-%m-%d}; renew it and send SIGHUP"
            _log.warning("certificate_expiring", text, setting=setting)
    return found


def expiry_s_of(certificate: bytes) -> float:
    """Return when a certificate in DER form expires, in Unix seconds. Raises ValueError."""
    from cryptography import x509

    return x509.load_der_x509_certificate(certificate).not_valid_after_utc.timestamp()


def _files_of(config: BrokerConfig) -> dict[str, str]:
    api, raft = config.api, config.raft
    files: dict[str, str | None] = {}
    if api.enable_tls:
        files |= {"api.tls_cert_path": api.tls_cert_path, "api.tls_client_ca_path": api.tls_client_ca_path}
    if raft.enabled:
        files |= {"raft.tls_cert": raft.tls_cert, "raft.tls_ca": raft.tls_ca}
    return {setting: path for setting, path in files.items() if path}


def _earliest_expiry(path: Path) -> datetime:
    from cryptography import x509  # deferred: a broker without TLS never needs it

    return min(each.not_valid_after_utc for each in x509.load_pem_x509_certificates(path.read_bytes()))
