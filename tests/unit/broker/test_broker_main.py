"""Command line behaviour that does not start a broker."""

import re
from pathlib import Path

import pytest

from tq.broker.auth.setup import is_open_to_all
from tq.broker.main import main
from tq.config import load_broker
from tq.version import VERSION

HASH = "$2b$12$" + "a" * 53


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"tq-broker {VERSION}\n"


def test_help_shows_examples(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["--help"])

    assert ended.value.code == 0
    assert "examples:" in capsys.readouterr().out


def test_validate_accepts_valid_settings(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--validate", "--port", "0"]) == 0
    assert "valid" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("settings", "notes"),
    [
        ("broker: {port: 0}", ["loopback"]),
        ("broker: {host: 0.0.0.0}", ["private networks"]),
        ("broker: {host: 127.0.0.1}", []),
        ("auth: {enabled: false}", []),
        (f"auth: {{enabled: true, api_keys: [{{name: a, key_hash: '{HASH}', permissions: [admin]}}]}}", []),
    ],
)
def test_validate_says_whom_a_broker_without_keys_serves(tmp_path, capsys, settings, notes):
    file = tmp_path / "tq.yaml"
    file.write_text(settings + "\n")

    assert main(["--validate", "--config", str(file)]) == 0
    assert re.findall("serves only (.+?);", capsys.readouterr().out) == notes


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ("broker: {prot: 1}", "port"),
        (
            "{backend: {redis_url: 'redis://h:1/0', database_url: 'postgres://h/d'},"
            " raft: {enabled: true, secret: sixteen-or-more-x,"
            " node_id: a, bind: '127.0.0.1:1', peers: {b: 'h:2', c: 'h:3'}}}",
            "shared by any number of brokers",
        ),
    ],
)
def test_invalid_settings_are_reported_and_exit_with_2(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], settings: str, words: str
) -> None:
    file = tmp_path / "tq.yaml"
    file.write_text(settings + "\n")

    assert main(["--validate", "--config", str(file)]) == 2
    assert words in capsys.readouterr().err


def test_invalid_certificate_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("cert.pem", "key.pem"):
        (tmp_path / name).write_text("nothing")
    flags = ["--tls-cert", str(tmp_path / "cert.pem"), "--tls-key", str(tmp_path / "key.pem")]

    assert main(["--validate", *flags]) == 2
    assert "tls_cert_path" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("settings", "is_open"),
    [
        ("{}", False),
        ("auth: {enabled: false}", True),
        ("broker: {host: broker-1}", True),
        ("broker: {host: 127.0.0.1}", False),
        ("broker: {host: localhost}", False),
        ("broker: {host: '::1'}", False),
        (
            f"auth: {{enabled: true, api_keys: [{{name: a, key_hash: '{HASH}', permissions: [admin]}}]}}",
            False,
        ),
        ("{broker: {host: h}, api: {enable_tls: true, tls_cert_path: tq.yaml, tls_key_path: tq.yaml}}", True),
        (
            "api: {enable_tls: true, tls_cert_path: tq.yaml, tls_key_path: tq.yaml,"
            " tls_client_ca_path: tq.yaml}",
            False,
        ),
    ],
)
def test_unauthenticated_network_exposure_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: str, is_open: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tq.yaml").write_text(settings)

    assert is_open_to_all(load_broker("tq.yaml")) is is_open
