"""The errors of the REST API, with the codes of Confluent's registry."""

import enum


class Code(enum.IntEnum):
    """The first three digits of a code are the HTTP status."""

    LOGIN_NEEDED = 401
    DENIED = 40301
    NO_SUCH_PATH = 404
    NO_SUBJECT = 40401
    NO_VERSION = 40402
    NO_SCHEMA = 40403
    SUBJECT_DELETED = 40404
    SUBJECT_NOT_DELETED = 40405
    VERSION_DELETED = 40406
    VERSION_NOT_DELETED = 40407
    NO_COMPATIBILITY = 40408
    NO_MODE = 40409
    INCOMPATIBLE = 409
    TOO_LARGE = 413
    NOT_JSON = 415
    INVALID_SCHEMA = 42201
    INVALID_VERSION = 42202
    INVALID_COMPATIBILITY = 42203
    INVALID_MODE = 42204
    NOT_PERMITTED = 42205
    REFERENCED = 42206
    INVALID_SUBJECT = 42208
    STORE_FAILED = 50001
    TIMED_OUT = 50002


class ApiError(Exception):
    """A request is refused."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
