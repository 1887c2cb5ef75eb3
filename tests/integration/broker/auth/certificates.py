"""Test certificate authorities and the PEM files that they issue."""

import ssl
from pathlib import Path
from typing import NamedTuple

import trustme

from tq.broker.auth.tls import TlsFiles


class Pair(NamedTuple):
    """A certificate and its key."""

    cert: str
    key: str


class Authority:
    """A CA that writes its files to `directory`, prefixed with `name`."""

    def __init__(self, directory: Path, name: str) -> None:
        self._ca = trustme.CA()
        self._directory = directory
        self._name = name
        self.path = str(directory / f"{name}-ca.pem")
        self._ca.cert_pem.write_to_path(self.path)

    def issue(self, name: str, *, host: str = "127.0.0.1") -> Pair:
        made = self._ca.issue_cert(host)
        pair = Pair(*(str(self._directory / f"{self._name}-{name}.{end}") for end in ("crt", "key")))
        Path(pair.cert).write_bytes(b"".join(each.bytes() for each in made.cert_chain_pems))
        made.private_key_pem.write_to_path(pair.key)
        return pair

    def broker(self, name: str = "broker", *, clients: Authority | None = None) -> TlsFiles:
        """Issue files for a broker at 127.0.0.1. `clients` is the CA for mutual TLS."""
        pair = self.issue(name)
        return TlsFiles(pair.cert, pair.key, clients.path if clients else None)

    def trusting(self, client_cert: Pair | None = None) -> ssl.SSLContext:
        """Return a client context that trusts this CA."""
        context = ssl.create_default_context(cafile=self.path)
        if client_cert is not None:
            context.load_cert_chain(client_cert.cert, client_cert.key)
        return context
