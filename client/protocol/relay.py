"""Wire messages with which brokers work around a broken link. Only brokers may send them."""

from ringlog.client.protocol.struct import Int64, Message


class RelayRequest(Message):
    """Send a request and its payload frames on to another broker, once."""

    broker_id: Int64
    api_key: Int64
    body: bytes
    """The encoded body of that request."""
    timeout_ms: Int64


class RelayResponse(Message):
    """Stands for the other broker's response, whose body, frames or error are passed back."""


class ReplicaStatesRequest(Message):
    """Get the replica states that a broker gossips."""

    digest: str
    """The digest of the states that the sender has, in hexadecimal."""


class ReplicaStatesResponse(Message):
    """`states` is a list in the encoding of gossip, or None if the digest matches."""

    states: bytes | None
