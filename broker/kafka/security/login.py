"""SaslHandshake and SaslAuthenticate."""

from ringlog.broker.kafka.calls import Client, Gateway, Handlers

LOGIN_KEYS = frozenset({18})
HANDLERS: Handlers = {}


def is_revoked(client: Client, gateway: Gateway) -> bool:
    """Return True if the client's user was removed, which needs a broker with users."""
    return gateway.requires_login and bool(client.user)
