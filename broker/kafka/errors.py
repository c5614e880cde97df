"""Kafka's error codes, and the code that stands for each native error.

The code decides whether a client retries, and whether it believes that a batch was stored. Clients
also accept only certain codes in each response, so some APIs override the general table.
"""

import enum
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from ringlog.broker.runtime.error_codes import broker_error
from ringlog.client.errors import BrokerError, ErrorCode, ErrorInfo
from ringlog.registry.errors import RegistryError

MAX_MESSAGE_LENGTH = 2000


class Code(enum.IntEnum):
    """The error codes that the listener sends, under Kafka's names."""

    UNKNOWN_SERVER_ERROR = -1
    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    REPLICA_NOT_AVAILABLE = 9
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC_EXCEPTION = 17
    NOT_ENOUGH_REPLICAS = 19
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    INVALID_TIMESTAMP = 32
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    NOT_CONTROLLER = 41
    INVALID_REQUEST = 42
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    SECURITY_DISABLED = 54
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    LOG_DIR_NOT_FOUND = 57
    SASL_AUTHENTICATION_FAILED = 58
    REASSIGNMENT_IN_PROGRESS = 60
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    INVALID_FETCH_SESSION_EPOCH = 71
    FENCED_LEADER_EPOCH = 74
    UNKNOWN_LEADER_EPOCH = 75
    OFFSET_NOT_AVAILABLE = 78
    MEMBER_ID_REQUIRED = 79
    PREFERRED_LEADER_NOT_AVAILABLE = 80
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    ELIGIBLE_LEADERS_NOT_AVAILABLE = 83
    ELECTION_NOT_NEEDED = 84
    NO_REASSIGNMENT_IN_PROGRESS = 85
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    PRODUCER_FENCED = 90
    RESOURCE_NOT_FOUND = 91
    DUPLICATE_RESOURCE = 92
    UNACCEPTABLE_CREDENTIAL = 93
    UNKNOWN_TOPIC_ID = 100
    INCONSISTENT_TOPIC_ID = 103
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FETCH_SESSION_TOPIC_ID_ERROR = 106
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    UNSUPPORTED_ENDPOINT_TYPE = 115
    INVALID_RECORD_STATE = 121
    SHARE_SESSION_NOT_FOUND = 122
    INVALID_SHARE_SESSION_EPOCH = 123
    INVALID_REGULAR_EXPRESSION = 128


Codes = Mapping[int, int]
"""Kafka's code by native `ErrorCode`."""

PARTITION_CODES: Codes = {
    ErrorCode.INVALID_REQUEST: Code.INVALID_REQUEST,
    ErrorCode.NOT_AUTHORIZED: Code.TOPIC_AUTHORIZATION_FAILED,
    ErrorCode.UNKNOWN_TOPIC: Code.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.UNKNOWN_PARTITION: Code.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.STALE_TOPIC: Code.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.INVALID_TOPIC_NAME: Code.INVALID_TOPIC_EXCEPTION,
    ErrorCode.NOT_LEADER: Code.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.LEADER_NOT_AVAILABLE: Code.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.OFFSET_NOT_AVAILABLE: Code.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.BROKER_STOPPING: Code.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.REGISTRY_UNAVAILABLE: Code.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.BUSY: Code.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.CORRUPT_BATCH: Code.INVALID_RECORD,
    ErrorCode.INVALID_RECORD: Code.INVALID_RECORD,
    ErrorCode.BATCH_TOO_LARGE: Code.MESSAGE_TOO_LARGE,
    ErrorCode.INVALID_TIMESTAMP: Code.INVALID_TIMESTAMP,
    ErrorCode.OFFSET_OUT_OF_RANGE: Code.OFFSET_OUT_OF_RANGE,
    ErrorCode.OUT_OF_ORDER_SEQUENCE: Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
    ErrorCode.PRODUCER_FENCED: Code.INVALID_PRODUCER_EPOCH,
    ErrorCode.TRANSACTION_ABORTED: Code.INVALID_TXN_STATE,
    ErrorCode.TRANSACTION_UNFINISHED: Code.CONCURRENT_TRANSACTIONS,
    ErrorCode.UNKNOWN_TRANSACTION: Code.INVALID_PRODUCER_ID_MAPPING,
    ErrorCode.PARTITION_DAMAGED: Code.KAFKA_STORAGE_ERROR,
    ErrorCode.DISK_FULL: Code.KAFKA_STORAGE_ERROR,
    ErrorCode.READ_ONLY: Code.POLICY_VIOLATION,
    # The outcome is unknown. The storage and leader codes would tell a client "not stored".
    ErrorCode.REQUEST_TIMED_OUT: Code.REQUEST_TIMED_OUT,
    ErrorCode.STORAGE_FAILED: Code.REQUEST_TIMED_OUT,
}
"""The codes for a request to a partition's leader."""


def code_of(error: BrokerError | ErrorInfo | None, codes: Codes = PARTITION_CODES) -> int:
    """Return Kafka's code for a native error, or 0 for None."""
    if error is None:
        return Code.NONE
    native = error.code if isinstance(error, ErrorInfo) else error.error_code
    return codes.get(native, Code.UNKNOWN_SERVER_ERROR)


def message_of(error: BrokerError | ErrorInfo | None) -> str | None:
    """Return an error's cause and hint, cut short because they may quote a request."""
    if error is None:
        return None
    return (f"{error.cause}; {error.hint}" if error.hint else error.cause)[:MAX_MESSAGE_LENGTH]


class Refused(Exception):
    """Fails a request with an error that has no native equivalent."""

    def __init__(self, code: Code, message: str | None = None) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message and message[:MAX_MESSAGE_LENGTH]


class Outcome:
    """The error code and message of one row of a response."""

    code: int = Code.NONE
    message: str | None = None


@contextmanager
def attempt(codes: Codes, outcome: Outcome | None = None) -> Iterator[Outcome]:
    """Turn an error that the block raises into an outcome, with Kafka's code from `codes`."""
    outcome = outcome or Outcome()
    try:
        yield outcome
    except Refused as error:
        outcome.code, outcome.message = error.code, error.message
    except (BrokerError, RegistryError) as error:
        native = broker_error(error)
        outcome.code, outcome.message = code_of(native, codes), message_of(native)
