"""One connection to one address: its state, what waits on it and what is in flight.

Owns the transition table, the greeting (versions) and the way a request's frames are made. Must
not know routing, retries or sockets: `session` decides, `connection` acts.

    IDLE --open--> OPENING --opened--> GREETING --versions--> READY
      ^               |                    |                    |
      +---------------+------- lost -------+--------------------+

Invariants:
    K1  Requests are sent only in READY, the greeting only in GREETING.
    K2  A request is in at most one of `queue` and `in_flight` of at most one link.
    K3  A link whose address failed for good (`fatal`: no ringlog broker, or one of another
        version) is tried again, but counts as hopeless for the first call.
"""

import enum
from collections import deque
from collections.abc import Callable, Mapping, Sequence

import msgspec

from ringlog.client.errors import (
    BrokerError,
    InvalidArgument,
    RinglogError,
    UnsupportedVersion,
    error_from,
)
from ringlog.client.network.requests import Request
from ringlog.client.protocol.framing import (
    MAX_HEADER_BYTES,
    MAX_PAYLOAD_FRAMES,
    SEAL_BYTES,
    UNKNOWN_CORRELATION,
    DamagedMessage,
    check_seal,
    decode_body,
    decode_response,
    encode_request,
    seal,
)
from ringlog.client.protocol.messages import (
    APIS,
    ApiKey,
    Message,
    VersionsRequest,
    VersionsResponse,
)
from ringlog.client.runtime.timers import TimedCall
from ringlog.storage.types import Buffer

NO_ANSWER = "no answer yet"
ACCEPTS = "accepts connections"
"""How reasons begin that tell of somebody who is there, and answers nothing."""

NO_LOOK_UP = "the look-up of its name has no answer"
"""How the reason begins where nobody was dialled yet."""

DAMAGED = "messages are damaged on the way"
"""How the reason begins where bytes do not come as they were sent."""

STRANGER = "a broker of another cluster answers"
"""How the reason begins where an address has gone to somebody else."""

NO_THREAD = "no thread can be started"
NO_FILE = "too many open files"
"""How reasons begin that lie with this process."""

GREETING_ID = 0
"""Correlation id of the greeting; requests count from 1."""

NEEDED_APIS = (ApiKey.VERSIONS, ApiKey.METADATA)
"""A broker that shares no version of these is of no use at all."""

_decoders: dict[ApiKey, msgspec.msgpack.Decoder[Message]] = {
    key: msgspec.msgpack.Decoder(api.response) for key, api in APIS.items()
}


class LinkState(enum.Enum):
    """Where a connection stands."""

    IDLE = "idle"
    OPENING = "opening"
    GREETING = "greeting"
    READY = "ready"


class Link:
    """One address. Owned by the session."""

    __slots__ = (
        "address",
        "advertised_by",
        "answered_id",
        "attempts",
        "broker_id",
        "broker_version",
        "cluster_id",
        "fatal",
        "in_flight",
        "is_looking_up",
        "is_silent",
        "max_message_bytes",
        "max_payload_frames",
        "queue",
        "reason",
        "retry_at_ms",
        "state",
        "timer",
        "versions",
    )

    def __init__(self, address: str) -> None:
        self.address = address
        self.state = LinkState.IDLE
        self.queue: deque[Request] = deque()
        self.in_flight: dict[int, Request] = {}
        self.answered_id = 0
        """Highest correlation id that was answered."""
        self.is_looking_up: Callable[[], bool] = lambda: False
        """Whether its last attempt has not got beyond the look-up of its name."""
        self.is_silent = False
        """Whether an answer is late, and nothing came since."""
        self.timer: TimedCall | None = None
        self.attempts = 0
        self.retry_at_ms = 0
        self.reason = ""
        """Why it ended last, or could not be made; empty: it stands, or was never tried."""
        self.advertised_by = -1
        """Id of the broker that names this address, where nobody else did."""
        self.fatal: RinglogError | None = None
        self.broker_id = -1
        self.broker_version = ""
        self.cluster_id = ""
        self.max_message_bytes = 0
        self.max_payload_frames = MAX_PAYLOAD_FRAMES
        self.versions: dict[int, tuple[int, int]] = {}

    @property
    def has_just_been_lost(self) -> bool:
        """Whether it failed once since it greeted."""
        return self.broker_id >= 0 and self.attempts == 1

    def greeting(self, client_id: str, client_version: str) -> bytes:
        """The frame that opens every connection."""
        body = VersionsRequest(client_id, client_version)
        version = APIS[ApiKey.VERSIONS].max_version
        return seal(encode_request(ApiKey.VERSIONS, version, GREETING_ID, body), ())

    def on_greeting(self, body: VersionsResponse, client_version: str) -> None:
        """Take over what the broker says of itself. Raises UnsupportedVersion."""
        self.versions = {api.api_key: (api.min_version, api.max_version) for api in body.apis}
        self.broker_version = body.broker_version
        for api in NEEDED_APIS:
            self.version_of(api, client_version)
        self.broker_id = body.broker_id
        self.cluster_id = body.cluster_id
        self.max_message_bytes = body.max_message_bytes
        self.max_payload_frames = body.max_payload_frames

    def version_of(self, api: ApiKey, client_version: str) -> int:
        """Newest version of `api` that both sides speak. Raises UnsupportedVersion."""
        ours = APIS[api]
        theirs = self.versions.get(api)
        if theirs is not None:
            version = min(ours.max_version, theirs[1])
            if version >= max(ours.min_version, theirs[0]):
                return version
        spoken = "not at all" if theirs is None else f"in versions {theirs[0]} to {theirs[1]}"
        raise UnsupportedVersion(
            f"broker {self.broker_version} at {self.address} speaks {api.name} {spoken}, "
            f"this client (ringlog {client_version}) in versions {ours.min_version} to "
            f"{ours.max_version}",
            hint="install a client of the broker's version",
        )

    def encode(self, request: Request, client_version: str) -> list[Buffer]:
        """The frames of a request. Raises UnsupportedVersion, InvalidArgument."""
        version = self.version_of(request.api, client_version)
        # The broker would hang up, and on all else that is under way to it.
        if (size_bytes := max(map(len, request.frames), default=0)) > self.max_message_bytes:
            request.frame_limit_bytes = self.max_message_bytes
            raise InvalidArgument(
                f"a batch has {size_bytes} bytes, max_message_bytes of {self.address} is "
                f"{self.max_message_bytes}",
                hint="raise max_message_bytes of the brokers",
            )
        header = encode_request(request.api, version, request.correlation_id, request.body)
        if len(header) > MAX_HEADER_BYTES - SEAL_BYTES:
            raise InvalidArgument(
                f"{request.api.name} would have {len(header)} bytes, a broker takes "
                f"{MAX_HEADER_BYTES - SEAL_BYTES}",
                hint="name fewer things at once",
            )
        return [seal(header, request.frames), *request.frames]


class Reply(msgspec.Struct, frozen=True):
    """A response that was read: the correlation id, and a body or an error."""

    correlation_id: int
    body: Message | None
    error: BrokerError | None


def read_reply(frames: Sequence[Buffer], in_flight: Mapping[int, Request]) -> Reply | None:
    """Read a response. None: it answers nothing that is still waited for.

    Raises:
        DamagedMessage: it is not as it was sent, or tells that of a request.
        MalformedFrame: what came is no response, or a body of another type.
    """
    header, *payload = frames
    response = decode_response(memoryview(header))
    check_seal(header, response.checksum, payload)
    if response.correlation_id == UNKNOWN_CORRELATION and response.error is not None:
        raise DamagedMessage(f"the broker could not read a request: {response.error.cause}")
    if response.correlation_id == GREETING_ID:
        api = ApiKey.VERSIONS
    elif response.correlation_id in in_flight:
        api = in_flight[response.correlation_id].api
    else:
        return None
    if response.error is not None:
        return Reply(response.correlation_id, None, error_from(response.error))
    return Reply(response.correlation_id, decode_body(response.body, _decoders[api]), None)
