"""Password verifiers for SCRAM (RFC 5802), with which Kafka clients log in.

The admin client computes the verifiers, so a password that is being set never reaches a broker.
"""

import hashlib
import hmac
import secrets
from collections.abc import Mapping

from ringlog.client.errors import InvalidArgument
from ringlog.client.protocol.access import ScramVerifier

SCRAM_HASHES = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
ITERATIONS = 8192
SALT_BYTES = 16
MIN_LENGTH, MAX_LENGTH = 8, 256


def verifiers_of(
    password: object, salts: Mapping[str, tuple[bytes, int]] | None = None
) -> list[ScramVerifier]:
    """Return a password's verifier for each mechanism. As in Kafka, it is not normalized.

    `salts` has the salt and iterations of the mechanisms that should not get a new salt.
    """
    if not (
        isinstance(password, str)
        and MIN_LENGTH <= len(password) <= MAX_LENGTH
        and password.isprintable()
    ):
        raise InvalidArgument(
            f"a password must have {MIN_LENGTH} to {MAX_LENGTH} printable characters",
            hint="choose another one, or run ringlog user password NAME --generate",
        )
    new = dict.fromkeys(SCRAM_HASHES, (secrets.token_bytes(SALT_BYTES), ITERATIONS))
    return [
        ScramVerifier(
            name, iterations, salt, *derive_keys(name, password.encode(), salt, iterations)
        )
        for name, (salt, iterations) in {**new, **(salts or {})}.items()
    ]


def derive_keys(
    mechanism: str, password: bytes, salt: bytes, iterations: int
) -> tuple[bytes, bytes]:
    """Return SCRAM's StoredKey and ServerKey. This is slow on purpose."""
    salted = hashlib.pbkdf2_hmac(SCRAM_HASHES[mechanism], password, salt, iterations)
    return keys_of(mechanism, salted)


def keys_of(mechanism: str, salted: bytes) -> tuple[bytes, bytes]:
    """Return the StoredKey and ServerKey of a SaltedPassword."""
    hash_name = SCRAM_HASHES[mechanism]
    client_key = hmac.digest(salted, b"Client Key", hash_name)
    stored_key = hashlib.new(hash_name, client_key).digest()
    return stored_key, hmac.digest(salted, b"Server Key", hash_name)
