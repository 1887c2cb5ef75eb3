"""Lets an App that has keys decrypt the errors and breaker keys in its client's replies."""

from tq.messages import Limits

KEY_PREFIX = "encrypted-key:"


class TextCipher:
    """Converts the encrypted texts of a client. This base class has no keys, and changes nothing.

    See `tq.app.values.encrypted_text`.
    """

    def decrypt[T](self, reply: T) -> T:
        return reply

    def encrypt_key(self, key: str) -> str:
        """Return the form in which the broker has the key of a breaker."""
        return key


NO_CIPHER = TextCipher()


def may_have_plain_key(listed: Limits, name: str, key: str) -> bool:
    """Whether an operator's command should also send a limit's key unencrypted.

    The broker must not see the unencrypted key of a breaker.
    """
    own = [each.key for each in listed.keys if each.name == name]
    is_complete = len(listed.keys) == listed.total_keys
    return key in own or not (is_complete or any(each.startswith(KEY_PREFIX) for each in own))
