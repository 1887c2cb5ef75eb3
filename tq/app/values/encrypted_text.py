"""Decides what is encrypted of an error or a breaker's key, which the broker stores as text.

The broker copies the start of an error's first line into reasons, into the errors of workflows and into the
results of groups. So an error is stored as `ValueError: [encrypted:A]`, an empty line and `[encrypted:B]`.
A is as much of the message as fits into such a copy, and B is everything after the class.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, cast

from tq.app.values.encryption import TEXT_OVERHEAD_BYTES, Encryption, decrypt_text, encrypt_text
from tq.client.text_cipher import KEY_PREFIX, TextCipher
from tq.model.parsing import fit_key
from tq.model.task import Cause

if TYPE_CHECKING:
    from tq.client.aio.client import AsyncClient
    from tq.client.sync.client import Client


SUMMARY_CHARS_MAX = 200
"""The length of the broker's summary of an error."""
ERROR_BYTES_MAX = 11_000
"""The longest error to encrypt. It leaves room for the first line and for a paragraph of the broker's."""

_CLASS = re.compile(r"[A-Za-z_][\w.<>]{0,99}(?:: |(?=\n|$))")
_FIRST_LINE = re.compile(r"[^\n]*\n*")
_OWN_LINE = (
    r"ReplayFailed: |(?:tq\.[\w.]+\.)?(?:BadRequest|Fatal|RetryLater): (?:{}|step '[^'\n]*'): "
    r"(?:cannot (?:serialize|deserialize a value|decrypt a)|a value is encrypted with the key)"
)
"""Matches the first lines of tq's errors about unreadable values, which quote no value and need no
encryption.
"""


def encrypt_error(error: str, cause: int, task_name: str, encryption: Encryption | None) -> str:
    """Return an attempt's error as it is to be stored.

    The class stays readable. So does a first line that tq wrote, such as that of a timeout or a missing key.
    """
    if encryption is None or not encryption.encrypts_errors:
        return error
    own_line = _OWN_LINE.format(re.escape(task_name))
    is_raised = cause in (Cause.ERROR, Cause.FATAL) and not re.match(own_line, error)
    found = (_CLASS if is_raised else _FIRST_LINE).match(error)
    readable = found[0] if found else ""
    if not (rest := error[len(readable) :]).strip():
        return error
    if not is_raised or not (message := rest.partition("\n")[0]):
        line = readable.rstrip("\n") + "\n\n"
        return line + _token(_cut_middle(rest.lstrip("\n")), encryption)
    room = (SUMMARY_CHARS_MAX - len(readable) - len("[encrypted:]")) * 3 // 4 - TEXT_OVERHEAD_BYTES
    return (
        f"{readable}{_token(_cut_end(message, room), encryption)}\n\n{_token(_cut_middle(rest), encryption)}"
    )


def encrypt_key(key: str, encryption: Encryption) -> str:
    """Encrypt a breaker's key deterministically, so equal keys stay equal until the `hash_key` changes."""
    return fit_key(KEY_PREFIX + encrypt_text(key, encryption, is_deterministic=True))


def give_keys[AnyClient: Client | AsyncClient](client: AnyClient, encryption: Encryption | None) -> AnyClient:
    if encryption is not None:
        client._cipher = _Cipher(encryption)
    return client


def decrypt_reply[T](value: T, encryption: Encryption | None) -> T:
    """Decrypt the texts in a reply, at any depth."""
    if isinstance(value, str):
        return cast("T", decrypt_text(value, encryption))
    if isinstance(value, tuple) and encryption is not None:
        items = [decrypt_reply(each, encryption) for each in value]
        return cast("T", tuple.__new__(type(value), items))
    return value


class _Cipher(TextCipher):
    def __init__(self, encryption: Encryption) -> None:
        self._encryption = encryption

    def decrypt[T](self, reply: T) -> T:
        return decrypt_reply(reply, self._encryption)

    def encrypt_key(self, key: str) -> str:
        is_secret = key and self._encryption.encrypts_errors and not key.startswith(KEY_PREFIX)
        return encrypt_key(key, self._encryption) if is_secret else key


def _token(text: str, encryption: Encryption) -> str:
    return f"[encrypted:{encrypt_text(text, encryption)}]"


def _cut_end(text: str, bytes_max: int) -> str:
    data = text.encode(errors="replace")
    return text if len(data) <= bytes_max else data[: bytes_max - 3].decode(errors="ignore") + "…"


def _cut_middle(text: str) -> str:
    data, half = text.encode(errors="replace"), ERROR_BYTES_MAX // 2 - 20
    if len(data) <= ERROR_BYTES_MAX:
        return text
    start, end = data[:half].decode(errors="ignore"), data[-half:].decode(errors="ignore")
    return f"{start}\n... the middle is left out ...\n{end}"
