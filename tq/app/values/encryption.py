"""Encrypts serialized values before they leave the process, and restores them.

Both directions work on bytes: `decrypt` returns what the broker would have delivered without encryption.

A value is stored as the msgpack `[tag, [key id, key check + nonce + ciphertext]]`. The tag is that of a class
which no application has, so an older worker fails instead of passing ciphertext to a function. A call is
stored as `[[], value]`, which leaves the broker an array to insert a workflow's previous result into.

The cipher is AES-256-SIV (RFC 5297). Unlike GCM it does not fail if a nonce repeats, so a key has no
practical limit of messages, and a schedule can use a fixed nonce.
"""

from __future__ import annotations

import hmac
import os
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import msgpack

from tq.app.hints import warn_once
from tq.app.values.sizes import too_large
from tq.app.values.spliced import joined_call, raw_result, split_items
from tq.errors import BadRequest
from tq.installation import install_extra
from tq.model.limits import PAYLOAD_BYTES_MAX
from tq.model.payloads import CALL_WITHOUT_INPUT, ENCRYPTED_PREFIX, FAILURE_PREFIX
from tq.workflows.values import failure_value

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

KEY_BYTES = 32
KEY_ID_CHARS_MAX = 64

_SHOWN_ID_CHARS_MAX = 8
"""The longest key id that an error shows. A longer one may be a key that was passed in its place."""
_CHECK_BYTES, _NONCE_BYTES, _DIGEST_BYTES = 4, 16, 16
_HEADER_BYTES = _CHECK_BYTES + _NONCE_BYTES
_TEXT_NONCE_BYTES, _TAG_BYTES = 8, 16
TEXT_OVERHEAD_BYTES = _TEXT_NONCE_BYTES + _TAG_BYTES
_TEXT = re.compile(r"(?:\[encrypted:[\w-]+\]\n\n)?\[encrypted:([\w-]+)\]|encrypted-key:([\w-]+)", re.ASCII)
"""Matches an encrypted text.

Of two in a row, the second includes the first. See `tq.app.values.encrypted_text`.
"""
_VALUE, _CALL = b"v", b"c"
"""The first byte of a plaintext, which says whether it is a single value or a call."""


class DecryptionFailed(BadRequest):
    """An encrypted value has been changed, or its key is not available."""


class MissingKey(DecryptionFailed):
    """This process does not have the key that encrypted a value."""


class Encryption:
    """The keys with which an App encrypts arguments, results, steps, signals and errors."""

    __slots__ = ("_current", "_digest_key", "_hashing", "_is_hashing_temporary", "_keys", "encrypts_errors")

    def __init__(
        self, keys: Mapping[str, bytes], *, encrypt_errors: bool = True, hash_key: bytes | None = None
    ) -> None:
        """Validate the keys.

        keys: 32 random bytes for each key id. The first key encrypts, and all of them decrypt.

        An id has 1 to 64 printable ASCII characters, and is stored in plain text with each value.
        encrypt_errors: False stores messages, tracebacks and the keys of breakers as plain text.
        hash_key: 32 bytes that protect the keys of `unique`, `debounce` and breakers. Keep it unchanged when
        you rotate `keys`, so that new sends still match earlier tasks. The default is the key whose id sorts
        first.
        Raises BadRequest, or ImportError without the `encryption` extra.
        """
        _check_keys(keys)
        _check_hash_key(hash_key)
        if not isinstance(encrypt_errors, bool):
            raise BadRequest(f"encrypt_errors is a {type(encrypt_errors).__name__}; pass True or False")
        self.encrypts_errors = encrypt_errors
        self._keys = {key_id: _Key(key_id, bytes(secret)) for key_id, secret in keys.items()}
        self._current = next(iter(self._keys.values()))
        # The default is independent of the order, so that digests change only once in a rotation.
        hashing = bytes(keys[min(keys)] if hash_key is None else hash_key)
        self._hashing, self._digest_key = _Key("", hashing), _derive(hashing, b"digest")
        self._is_hashing_temporary = hash_key is None and len(keys) > 1

    def __repr__(self) -> str:
        return f"<Encryption with the keys {', '.join(map(repr, self._keys))}>"


def encrypt(
    data: bytes,
    encryption: Encryption | None,
    what: str,
    *,
    bytes_max: int = PAYLOAD_BYTES_MAX,
    is_call: bool = False,
    is_deterministic: bool = False,
    can_offload: bool = False,
) -> bytes:
    """Return serialized data as it is to be stored. Raises PayloadTooLarge, naming `what`.

    is_call: the data is `[args, kwargs]`.
    is_deterministic: equal data gives equal bytes, which also shows the broker that it is equal.
    """
    if encryption is None:
        return data
    nonce = bytes(_NONCE_BYTES) if is_deterministic else os.urandom(_NONCE_BYTES)
    stored = encryption._current.encrypt((_CALL if is_call else _VALUE) + data, nonce)
    if is_call:
        stored = CALL_WITHOUT_INPUT + stored
    if len(stored) > bytes_max:
        problem = f"{what} takes {len(stored):,} bytes when encrypted"
        raise too_large(problem, len(stored), bytes_max, can_offload=can_offload)
    return stored


def decrypt(data: bytes, encryption: Encryption | None) -> bytes:
    """Replace the encrypted values in a payload or result. Plain data is returned as it is.

    Raises MissingKey, or DecryptionFailed if a value has been changed.
    """
    if ENCRYPTED_PREFIX not in data and (encryption is None or FAILURE_PREFIX not in data):
        return data
    if items := split_items(data):
        return _decrypt_items(items, encryption)
    if data.startswith((ENCRYPTED_PREFIX, CALL_WITHOUT_INPUT + ENCRYPTED_PREFIX)):
        raise _malformed()
    return data  # a raw payload, such as an archive, that merely contains encrypted values


def encrypt_text(text: str, encryption: Encryption, *, is_deterministic: bool = False) -> str:
    """Encrypt a text to URL-safe Base64. It has no key id, because the broker's summaries are short."""
    key, nonce = encryption._current, os.urandom(_TEXT_NONCE_BYTES)
    if is_deterministic:
        key, nonce = encryption._hashing, bytes(_TEXT_NONCE_BYTES)
    body = nonce + key._cipher.encrypt(text.encode(errors="replace"), [b"text", nonce])
    return urlsafe_b64encode(body).decode().rstrip("=")


def decrypt_text(text: str, encryption: Encryption | None) -> str:
    """Replace the encrypted errors and breaker keys in a text. Those that no key decrypts stay."""
    if encryption is None or "encrypted" not in text:
        return text
    from cryptography.exceptions import InvalidTag  # deferred: an optional dependency

    def decrypt_one(found: re.Match[str]) -> str:
        for key in (*encryption._keys.values(), encryption._hashing):
            with suppress(InvalidTag, ValueError):
                body = urlsafe_b64decode((found[1] or found[2]) + "==")
                nonce, ciphertext = body[:_TEXT_NONCE_BYTES], body[_TEXT_NONCE_BYTES:]
                return key._cipher.decrypt(ciphertext, [b"text", nonce]).decode()
        return found[0]

    return _TEXT.sub(decrypt_one, text)


def can_decrypt(reader: Encryption, writer: Encryption) -> bool:
    """Whether `reader` has the key with which `writer` encrypts."""
    key = reader._keys.get(writer._current._id)
    return key is not None and key._check == writer._current._check


def digest(text: str, encryption: Encryption) -> str:
    """Return a keyed hash, which lets the broker compare text that it must not read."""
    message = text.encode(errors="surrogatepass")
    return hmac.digest(encryption._digest_key, message, "sha256")[:_DIGEST_BYTES].hex()


def warn_if_digests_will_change(encryption: Encryption) -> None:
    if encryption._is_hashing_temporary:
        warn_once(
            "this App has several encryption keys and no hash_key, so its unique and debounced tasks can run"
            " twice when a key is added or removed; pass the key that you had first as"
            " tq.Encryption(hash_key=...), and keep it there"
        )


class _Key:
    """One encryption key, with a check value that tells a wrong key of the same id from a changed value."""

    __slots__ = ("_check", "_cipher", "_id")

    def __init__(self, key_id: str, secret: bytes) -> None:
        self._id = key_id
        self._check = _derive(secret, b"check")[:_CHECK_BYTES]
        self._cipher = _cipher_class()(_derive(secret, b"cipher"))

    def encrypt(self, plaintext: bytes, nonce: bytes) -> bytes:
        ciphertext = self._cipher.encrypt(plaintext, [self._id.encode(), nonce])
        contents: bytes = msgpack.packb([self._id, self._check + nonce + ciphertext])
        return ENCRYPTED_PREFIX + contents

    def decrypt(self, body: bytes) -> bytes:
        from cryptography.exceptions import InvalidTag  # deferred: an optional dependency

        check, nonce, ciphertext = body[:_CHECK_BYTES], body[_CHECK_BYTES:_HEADER_BYTES], body[_HEADER_BYTES:]
        if check != self._check:
            raise MissingKey(
                f"cannot decrypt a value: the key {self._id!r} of this App is not the key {self._id!r} that "
                "encrypted it; give every process the same keys, and a new key a new id"
            )
        try:
            return self._cipher.decrypt(ciphertext, [self._id.encode(), nonce])
        except InvalidTag, ValueError:
            raise DecryptionFailed(
                f"cannot decrypt a value with the key {self._id!r}: it has been tampered with or corrupted"
            ) from None


def _derive(secret: bytes, purpose: bytes) -> bytes:
    """Return 64 bytes that are used for one purpose only."""
    return hmac.digest(secret, b"tq encryption 1 " + purpose, "sha512")


def _cipher_class() -> type[AESSIV]:
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV
    except ImportError as error:
        raise ImportError(f"tq.Encryption needs cryptography; {install_extra('encryption')}") from error
    return AESSIV


def _check_hash_key(key: object) -> None:
    if key is not None and not (isinstance(key, bytes | bytearray) and len(key) == KEY_BYTES):
        raise BadRequest(f"hash_key must be {KEY_BYTES} bytes; pass a key itself, not its id or its text")


def _check_keys(keys: object) -> None:
    """Validate the keys.

    The errors quote nothing that could be a key, even if it was passed in the place of an id.
    """
    if not isinstance(keys, Mapping) or not keys:
        raise BadRequest('Encryption needs at least one key, as in Encryption(keys={"k1": key})')
    for position, (key_id, secret) in enumerate(keys.items(), 1):
        is_text = isinstance(key_id, str) and key_id.isascii() and key_id.isprintable()
        if not (is_text and 0 < len(key_id) <= KEY_ID_CHARS_MAX):
            raise BadRequest(
                f"the id of encryption key {position} must be a string of 1 to {KEY_ID_CHARS_MAX} printable "
                'ASCII characters, as in keys={"k1": key}'
            )
        if not isinstance(secret, bytes | bytearray):
            raise BadRequest(
                f"encryption key {position} is a {type(secret).__name__}, not {KEY_BYTES} bytes; "
                "decode text with bytes.fromhex or base64.b64decode"
            )
        if len(secret) != KEY_BYTES:
            name = repr(key_id) if len(key_id) <= _SHOWN_ID_CHARS_MAX else position
            raise BadRequest(
                f"the encryption key {name} has {len(secret)} bytes, not {KEY_BYTES}; "
                f"create one with os.urandom({KEY_BYTES})"
            )


def _decrypt_items(items: list[bytes], encryption: Encryption | None) -> bytes:
    keys = {} if encryption is None else encryption._keys
    for position, item in enumerate(items):
        if item.startswith(ENCRYPTED_PREFIX):
            kind, items[position] = _decrypt_value(item, keys)
            if kind == _CALL:
                call = joined_call(b"".join(items[:-1]), items[-1]) if position == len(items) - 1 else None
                if call is None:
                    raise _malformed()
                return call
        elif item.startswith(FAILURE_PREFIX):
            items[position] = _decrypt_failure(item, encryption)
        elif stored := raw_result(item, ENCRYPTED_PREFIX):
            items[position] = msgpack.packb(_decrypt_value(stored, keys)[1])
    return b"".join(items)


def _decrypt_value(stored: bytes, keys: Mapping[str, _Key]) -> tuple[bytes, bytes]:
    """Decrypt one stored value, and return its kind, _VALUE or _CALL, and its data."""
    try:
        key_id, body = msgpack.unpackb(stored[len(ENCRYPTED_PREFIX) :])
    except ValueError, TypeError:
        raise _malformed() from None
    if type(key_id) is not str or type(body) is not bytes or len(key_id) > KEY_ID_CHARS_MAX:
        raise _malformed()
    if key_id not in keys:
        own = f"has only {', '.join(map(repr, keys))}" if keys else "has no keys"
        raise MissingKey(
            f"a value is encrypted with the key {key_id!r}, but this App {own}; "
            "add the key to App(encryption=tq.Encryption(keys={...}))"
        )
    plaintext = keys[key_id].decrypt(body)
    return plaintext[:1], plaintext[1:]


def _decrypt_failure(stored: bytes, encryption: Encryption | None) -> bytes:
    """Decrypt the error in the record that stands for a failed member of a group."""
    with suppress(ValueError, TypeError):  # the record of another writer is left to the decoder
        fields = msgpack.unpackb(stored[len(FAILURE_PREFIX) :])
        if encryption is not None and "exception" in fields:
            with suppress(BadRequest):  # as with the text, a missing key leaves it encrypted
                fields["exception"] = decrypt(fields["exception"], encryption)
        return failure_value(**{**fields, "error": decrypt_text(fields.get("error", ""), encryption)})
    return stored


def _malformed() -> DecryptionFailed:
    return DecryptionFailed("cannot decrypt a malformed value: it has been tampered with or corrupted")
