"""Type stubs for the parts of kazoo.security that registry/zookeeper/ uses."""

from typing import NamedTuple

class Permissions:
    READ: int
    WRITE: int
    ALL: int

class Id(NamedTuple):
    scheme: str
    id: str

class ACL(NamedTuple):
    perms: int
    id: Id

def make_digest_acl(username: str, password: str, all: bool = ...) -> ACL: ...
