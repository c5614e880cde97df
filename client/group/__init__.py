"""The client side of consumer groups: membership, acknowledgements, retries and leases.

Terms used throughout this package:

- Acknowledgement: an ack, a nack or a reject. The wire protocol calls sending them "settle".
- In flight: delivered and not yet acknowledged. This includes prefetched records, which are decoded
  and queued but have not reached the application.
- Grant: the assignment of one partition to this member, at a given member epoch.
- Ledger: the coordinator's record of the group's progress in one partition, consisting of the
  committed offset and the finished, retrying and dead-lettering ranges above it.
- Suspect record: a record that was in flight when members crashed twice. Suspects are redelivered
  in isolation batches, with nothing else in flight, to find a poison record.
- Flat ranges: a list `[start, end, start, end, ...]` of half-open offset ranges.
"""
