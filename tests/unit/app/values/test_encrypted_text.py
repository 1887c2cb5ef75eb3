"""The stored form of an encrypted task's errors."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tq import Encryption
from tq.admin.output.humanize import escape_line, escape_lines
from tq.app.values.encrypted_text import ERROR_BYTES_MAX, encrypt_error
from tq.app.values.encryption import decrypt_text
from tq.broker.machine.handlers.settle import error_summary
from tq.model.payloads import without_ciphertext
from tq.model.task import ERROR_CHARS_MAX, Cause

KEYS = Encryption({"k1": b"1" * 32})


def stored(error, cause=Cause.ERROR):
    return encrypt_error(error, cause, "charge", KEYS)


def test_the_stored_form_never_changes():
    assert (
        decrypt_text("KeyError: [encrypted:iGfcE6BVg2Qe4l_KiY5ofils7jP3KPzM5elR1eo-]", KEYS)
        == "KeyError: 'card'"
    )


@given(
    st.from_regex(r"[A-Z]\w{0,99}", fullmatch=True).filter(str.isascii),
    st.text(min_size=1),
    st.integers(1, 50),
)
def test_an_error_and_the_brokers_summary_of_it_can_be_decrypted(name, text, copies):
    message = f"x{text * copies}"[:2_000].partition("\n")[0]
    error = f"{name}: {message}\n\nTraceback {text[:200]}"

    hidden = stored(error)

    assert without_ciphertext(hidden) == f"{name}: [encrypted]"
    assert decrypt_text(hidden, KEYS) == error
    assert error.startswith(decrypt_text(error_summary(hidden), KEYS).removesuffix("…"))


@pytest.mark.parametrize(
    ("cause", "error", "shown"),
    [
        (Cause.FATAL, "KeyError\n\nTraceback", "KeyError\n\n[encrypted]"),
        (Cause.ERROR, "shop.f.<locals>.Declined: 4111", "shop.f.<locals>.Declined: [encrypted]"),
        (Cause.ERROR, "card 4111 was declined", "[encrypted]"),
        (Cause.ERROR, "GeneratorExit", "GeneratorExit"),
        (Cause.TIMEOUT, "timed out after 5 s\n\nValueError: 4111", "timed out after 5 s\n\n[encrypted]"),
        (Cause.RELEASED, "stopped before it started", "stopped before it started"),
    ],
)
def test_the_class_and_the_lines_that_tq_wrote_stay_readable(cause, error, shown):
    hidden = stored(error, cause)

    assert (escape_lines(hidden), decrypt_text(hidden, KEYS)) == (shown, error)


def test_a_missing_key_is_named_to_those_without_a_key():
    line = "tq.app.control.RetryLater: charge: a value is encrypted with the key 'k2', but this App has no"

    assert stored(f"{line}\n\nTraceback").startswith(f"{line}\n\n[encrypted:")


def test_the_longest_error_keeps_both_ends_and_room_for_the_broker():
    hidden = stored(f"ValueError: start{'€' * (ERROR_CHARS_MAX - 20)}end")

    error = decrypt_text(hidden, KEYS)
    assert len(hidden) < ERROR_CHARS_MAX - 1_000
    assert (error[:18], error[-4:]) == ("ValueError: start€", "€end")
    assert len(error.encode()) > ERROR_BYTES_MAX - 100


def test_changed_or_cut_ciphertext_stays_as_it_is():
    line = stored("ValueError: 4111").partition("\n")[0]

    for text in (line[:-9] + "AAAAAAAA]", line[:-3], "[encrypted:A]", "encrypted-key:AAAA"):
        assert decrypt_text(text, KEYS) == text
    assert escape_line(line[:-3]) == "ValueError: [encrypted]"
