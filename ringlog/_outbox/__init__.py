"""The parts of the transactional outbox that `ringlog.django` and `ringlog.sqlalchemy` share.

An application inserts a row in its own transaction (`rows`). A relay (`relay`) moves the rows from
that table (`table`, `database`) to the cluster (`cluster`), where it also keeps its position
(`position`). A second relay may wait for its turn (`standby`). On the consuming side,
`processed_ids` lets `idempotent` commit an id in a handler's transaction.
"""
