"""The stored form of encrypted values, and the checks of keys."""

import json
import sys

import msgpack
import pytest

from tq import App, BadRequest, DecryptionFailed, Encryption, PayloadTooLarge
from tq.app.values.encrypted_text import encrypt_key
from tq.app.values.encryption import MissingKey, decrypt, decrypt_text, digest, encrypt
from tq.broker.engine.queries.arguments import PageArguments
from tq.messages.workflows import AS_ARGUMENT
from tq.model.limits import PAYLOAD_BYTES_MAX
from tq.model.payloads import readable_payload, readable_result
from tq.workflows.values import array_header, as_value, failure_value, with_input

OLD, NEW = b"old-key-" * 4, b"new-key-" * 4
KEYS = Encryption({"k1": OLD})
CALL = msgpack.packb([["secret"], {"to": "me"}])
BREAKER_KEY = "encrypted-key:AAAAAAAAAAAfLwei-cmrDlrZHSG5c4vjjiM"
"""What release 0.4.0 makes of "hi" with KEYS."""
SHOWN = {"encrypted": True, "key_id": "k1"}


def hidden(data, **options):
    return encrypt(data, KEYS, "it", **options)


def test_the_stored_form_never_changes():
    stored = bytes.fromhex(
        "92c70c6074713a456e6372797074656492a26b31c42774b08c7e000000000000"
        "000000000000000000006fc02d1cde3af3fcc288155db6ecd4431aa9c7"
    )

    assert hidden(b"hi", is_deterministic=True) == stored
    assert decrypt(stored, KEYS) == b"hi"
    assert digest("hi", KEYS) == "9dde33b911c3984ef82c331eb13c659b"


@pytest.mark.parametrize("data", [b"", b"\xc0", b"not msgpack", bytes(70_000)], ids=len)
def test_equal_values_differ_when_encrypted_and_decrypt_alike(data):
    first, second = hidden(data), hidden(data)

    assert first != second
    assert decrypt(first, KEYS) == decrypt(second, KEYS) == data


@pytest.mark.parametrize("is_call_encrypted", [True, False])
def test_decrypting_gives_what_the_broker_would_have_built_from_plain_values(is_call_encrypted):
    def delivered(hide, call):
        inner = array_header(2) + hide(b"\x01") + as_value(hide(b"raw"), is_raw=True)
        members = [array_header(1) + hide(b"\x02"), inner, b"\x03", failure_value("id", "cancelled", "")]
        return with_input(call, AS_ARGUMENT, array_header(4) + b"".join(members), is_raw=False)

    call = hidden(CALL, is_call=True) if is_call_encrypted else CALL

    assert decrypt(delivered(hidden, call), KEYS) == delivered(bytes, CALL)


def test_raw_data_that_contains_an_encrypted_value_is_left_alone():
    archive = b"archive" + hidden(b"x")

    assert decrypt(archive, None) == archive


def test_no_changed_or_shortened_call_is_decoded():
    @App(encryption=KEYS).task
    def anything(*args, **kwargs): ...

    stored = anything.prepare("secret", to="me").task.payload
    flipped = [
        stored[:at] + bytes([stored[at] ^ 1 << bit]) + stored[at + 1 :]
        for at in range(len(stored))
        for bit in range(8)
    ]

    for payload in [*flipped, *(stored[:end] for end in range(1, len(stored))), stored + b"\x00"]:
        with pytest.raises(BadRequest):
            anything.definition.decode_arguments(payload)
        readable_payload(payload)


def test_the_error_tells_a_changed_value_from_a_missing_or_different_key():
    stored = hidden(b"x")

    with pytest.raises(DecryptionFailed, match="'k1'.*tampered") as changed:
        decrypt(stored[:-1] + bytes([stored[-1] ^ 1]), KEYS)
    with pytest.raises(MissingKey, match="key 'k1', but this App has only 'k2'"):
        decrypt(stored, Encryption({"k2": NEW}))
    with pytest.raises(MissingKey, match="key 'k1', but this App has no keys"):
        decrypt(stored, None)
    with pytest.raises(MissingKey, match="is not the key 'k1' that encrypted it"):
        decrypt(stored, Encryption({"k1": NEW}))
    assert not isinstance(changed.value, MissingKey)


def test_digests_stay_equal_until_the_old_key_is_removed():
    stages = [{"k1": OLD}, {"k1": OLD, "k2": NEW}, {"k2": NEW, "k1": OLD}, {"k2": NEW}]
    *kept, last = [digest("x", Encryption(keys)) for keys in stages]

    assert len(set(kept)) == 1
    assert last not in kept


@pytest.mark.parametrize(
    "keys", [{"k1": OLD}, {"k1": OLD, "k2": NEW}, {"k2": NEW}, {"a": NEW, "k1": OLD}], ids=",".join
)
def test_the_old_key_as_hash_key_gives_the_hashes_and_breaker_keys_of_release_0_4_0(keys):
    encryption = Encryption(keys, hash_key=OLD)

    assert digest("hi", encryption) == "9dde33b911c3984ef82c331eb13c659b"
    assert encrypt_key("hi", encryption) == BREAKER_KEY
    assert decrypt_text(BREAKER_KEY, encryption) == "hi"


@pytest.mark.parametrize("hash_key", [b"", OLD[:16], OLD.decode()])
def test_a_hash_key_must_be_32_bytes(hash_key):
    with pytest.raises(BadRequest, match="hash_key must be 32 bytes"):
        Encryption({"k2": NEW}, hash_key=hash_key)


def test_the_size_limit_counts_the_encrypted_bytes():
    with pytest.raises(PayloadTooLarge, match="it takes .* bytes when encrypted"):
        hidden(bytes(PAYLOAD_BYTES_MAX))


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ({}, "at least one key"),
        (OLD, "at least one key"),
        ({OLD: "k1"}, "the id of encryption key 1"),
        ({"k1": OLD, "": NEW}, "the id of encryption key 2"),
        ({"k" * 65: OLD}, "1 to 64 printable"),
        ({OLD.decode(): "k1"}, "is a str, not 32 bytes"),
        ({"k1": OLD.decode()}, "is a str, not 32 bytes"),
        ({"k1": OLD[:16]}, "'k1' has 16 bytes, not 32"),
    ],
)
def test_invalid_keys_are_refused_without_being_quoted(keys, problem):
    with pytest.raises(BadRequest, match=problem) as caught:
        Encryption(keys)

    assert "old-key" not in str(caught.value)


def test_an_app_refuses_bare_keys_without_quoting_them():
    with pytest.raises(BadRequest, match="encryption is a dict; pass tq.Encryption") as caught:
        App(encryption={"k1": OLD})

    assert "old-key" not in str(caught.value)


def test_the_repr_has_only_the_ids():
    assert repr(Encryption({"k2": NEW, "k1": OLD})) == "<Encryption with the keys 'k2', 'k1'>"


def test_without_cryptography_the_error_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.ciphers.aead", None)

    with pytest.raises(ImportError, match="needs cryptography; install tq's `encryption` extra"):
        Encryption({"k1": OLD})


def test_encrypted_values_are_shown_as_such_at_any_size():
    call, large = hidden(CALL, is_call=True), hidden(bytes(100_000), is_call=True)
    results = array_header(2) + hidden(b"\x01") + as_value(hidden(b"raw"), is_raw=True)

    for payload in (call, large, hidden(b"raw"), with_input(call, AS_ARGUMENT, results, is_raw=False)):
        assert readable_payload(payload) == ("encrypted", SHOWN)
        assert PageArguments().of(payload) == "(encrypted with the key k1)"
    assert json.loads(json.dumps(readable_result(results))) == ["msgpack", [SHOWN, SHOWN]]
