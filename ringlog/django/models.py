"""The tables, which are the same as those of `ringlog.sqlalchemy`."""

from typing import Any

from django.db import models

from ringlog._outbox import processed_ids, sql


class TopicField(models.CharField):
    """A topic name, in which case matters, also on MySQL and MariaDB."""

    def db_type(self, connection: Any) -> str:  # noqa: ANN401 Django has no types
        """Return the column's type."""
        collation = " CHARACTER SET ascii COLLATE ascii_bin" if connection.vendor == "mysql" else ""
        return f"{super().db_type(connection)}{collation}"


class OutboxRow(models.Model):
    """A record that waits for the relay."""

    id = models.BigAutoField(primary_key=True)
    uuid = models.CharField(max_length=32)
    topic = TopicField(max_length=249)
    record_key = models.BinaryField(null=True)
    record_value = models.BinaryField(null=True)
    headers = models.BinaryField(null=True)
    created_ms = models.BigIntegerField()

    class Meta:
        """Django's options."""

        db_table = sql.ROWS_TABLE
        default_permissions = ()
        indexes = (models.Index(fields=["topic", "id"], name="ringlog_outbox_topic"),)


class OutboxIdentity(models.Model):
    """The outbox's name in the cluster. The first relay inserts the only row."""

    id = models.IntegerField(primary_key=True)
    name = models.CharField(max_length=100)
    uuid = models.CharField(max_length=32)

    class Meta:
        """Django's options."""

        db_table = sql.IDENTITY_TABLE
        default_permissions = ()


class ProcessedId(models.Model):
    """A message that an idempotent handler has processed."""

    id = models.CharField(max_length=64, primary_key=True)
    expires_ms = models.BigIntegerField()

    class Meta:
        """Django's options."""

        db_table = processed_ids.TABLE
        default_permissions = ()
        indexes = (models.Index(fields=["expires_ms"], name="ringlog_processed_expiry"),)
