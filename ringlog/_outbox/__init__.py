"""The parts of the transactional outbox that `ringlog.django` and `ringlog.sqlalchemy` share.

An application inserts a row in its own transaction (`rows`). A relay (`relay`) moves the rows from
that table (`table`) to the cluster, where it also keeps its position (`position`). On the consuming
side, `processed_ids` lets `idempotent` commit an id in a handler's transaction.
"""
