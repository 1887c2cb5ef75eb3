"""bcrypt hashes of API keys."""

import bcrypt


def hash_of(key: bytes, cost: int) -> str:
    return bcrypt.hashpw(key, bcrypt.gensalt(cost)).decode()


def matches(key: bytes, key_hash: str) -> bool:
    try:
        return bcrypt.checkpw(key, key_hash.encode())
    except ValueError:  # a malformed hash matches nothing
        return False
