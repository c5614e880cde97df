"""Wire messages for users and ACLs. The field order is the wire format."""

from ringlog.client.protocol.struct import Int64, Message
from ringlog.storage.types import Quota


class ScramVerifier(Message):
    """What a broker stores to check a Kafka client's password (RFC 5802)."""

    mechanism: str
    """`SCRAM-SHA-256` or `SCRAM-SHA-512`."""
    iterations: Int64
    salt: bytes
    stored_key: bytes
    server_key: bytes

    def __repr__(self) -> str:
        """Leave out the keys, which would allow guessing the password."""
        return f"ScramVerifier({self.mechanism!r})"


class AlterUserRequest(Message):
    """Create or change a user. None leaves a field unchanged. Sent to the controller."""

    name: str
    create: bool
    """Create the user. Fails if a different user has this name."""
    timeout_ms: Int64
    public_keys: list[str] | None = None
    """The accepted keys, each in 64 hexadecimal digits."""
    scram: list[ScramVerifier] | None = None
    quota: Quota | None = None
    keep_old_passwords: bool | None = None
    """Whether earlier passwords stay valid. None removes them only if `scram` is given."""
    only: list[str] | None = None
    """Change only these SCRAM mechanisms and fields of `quota`, and add the user if it is missing.
    """


class RemoveUserRequest(Message):
    """Remove a user and its ACLs, and close its connections. Sent to the controller."""

    name: str
    timeout_ms: Int64


class Acl(Message):
    """A rule that allows or denies one operation."""

    user: str
    effect: str
    """`allow` or `deny`."""
    resource: str
    """`topic`, `group`, `transactional-id` or `cluster`."""
    pattern: str
    """A name, or a prefix followed by `*`. Empty for the cluster."""
    operation: str
    """`read`, `write`, `create`, `delete`, `alter`, `describe` or `all`."""


class AlterAclsRequest(Message):
    """Add and remove rules atomically. Those to remove must exist. Sent to the controller."""

    add: list[Acl]
    remove: list[Acl]
    timeout_ms: Int64


class DescribeAccessRequest(Message):
    """List the users and ACLs."""

    salts_of: str = ""
    """The user whose `salts` to return."""


class UserInfo(Message):
    """A user, without anything secret."""

    name: str
    public_keys: list[str]
    scram_mechanisms: list[str]
    """Empty if the user has no password."""
    quota: Quota
    has_old_passwords: bool = False
    """True during a password change, while earlier passwords are still accepted."""


class DescribeAccessResponse(Message):
    """The users and ACLs. A caller that may not describe the cluster gets only its own."""

    caller: str
    """The name of the calling user, or empty if the broker does not require keys."""
    users: list[UserInfo]
    acls: list[Acl]
    error: str = ""
    """Why the stored users and ACLs cannot be read. Until they can, all users are refused."""
    salts: dict[str, tuple[bytes, Int64]] | None = None
    """A password's salt and iterations, by mechanism."""


class CheckPasswordRequest(Message):
    """Check a user's Kafka password, for a service that the user has logged in to."""

    user: str
    password: bytes

    def __repr__(self) -> str:
        """Leave out the password."""
        return "CheckPasswordRequest()"


class CheckPasswordResponse(Message):
    """Whether the password is valid, and if so the user's rules."""

    is_valid: bool
    acls: list[Acl]
