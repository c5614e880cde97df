"""What Kafka says about an invalid batch beyond the native error. A worker finds it out.

A batch that fails its CRC may have been damaged on the way, so the client is told to send it again.
The records that lack a key are named, so that the client can tell them from the rest (KIP-467).
"""

from contextlib import suppress
from itertools import islice

from msgspec.structs import replace

from ringlog.broker.kafka.calls import Call
from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import core as kafka
from ringlog.client.errors import BrokerError, ErrorCode, ErrorInfo
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import fails_crc
from ringlog.storage.records.codec import decode_records

MAX_NAMED_RECORDS = 1_000

_Result = kafka.PartitionProduceResponse


async def with_details(call: Call, result: _Result, batch: memoryview, error: ErrorInfo) -> _Result:
    """Return the result for a batch that was refused with `error`."""
    with suppress(BrokerError, StorageError):
        if error.code == ErrorCode.CORRUPT_BATCH:
            if await call.on_worker(lambda: fails_crc(batch)):
                return replace(result, error_code=Code.CORRUPT_MESSAGE)
        elif error.code == ErrorCode.INVALID_RECORD:
            indexes = await call.on_worker(lambda: _without_keys(batch))
            rows = [kafka.BatchIndexAndErrorMessage(index, error.cause) for index in indexes]
            return replace(result, record_errors=rows)
    return result


def _without_keys(batch: memoryview) -> list[int]:
    indexes = (index for index, one in enumerate(decode_records(batch)) if one.key is None)
    return list(islice(indexes, MAX_NAMED_RECORDS))
