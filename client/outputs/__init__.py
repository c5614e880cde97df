"""`output=` of `run` and `run_batches`. This package uses both the consumer and the producer.

`results` serializes what a handler returns, and `stage` hands it to `queue` in place of the ack.
`writer` commits the queued outputs together with their acks.
"""
