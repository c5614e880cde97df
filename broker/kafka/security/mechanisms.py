"""The server's side of a login."""


class LoginFailed(Exception):
    """A login was refused. The message is the reason, and never quotes what the client sent."""
