"""The outbox and stores for `idempotent`, for SQLAlchemy's blocking and asyncio sessions."""

from ringlog.sqlalchemy.outbox import AsyncOutbox, Outbox
from ringlog.sqlalchemy.store import AsyncSQLAlchemyStore, SQLAlchemyStore

__all__ = ["AsyncOutbox", "AsyncSQLAlchemyStore", "Outbox", "SQLAlchemyStore"]
