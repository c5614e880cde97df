"""Create the tables of the outbox and of `DjangoStore`."""

from django.db import migrations, models

from ringlog.django.models import TopicField


class Migration(migrations.Migration):
    """The first version of the tables."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("uuid", models.CharField(max_length=32)),
                ("topic", TopicField(max_length=249)),
                ("record_key", models.BinaryField(null=True)),
                ("record_value", models.BinaryField(null=True)),
                ("headers", models.BinaryField(null=True)),
                ("created_ms", models.BigIntegerField()),
            ],
            options={
                "db_table": "ringlog_outbox",
                "default_permissions": (),
                "indexes": [models.Index(fields=["topic", "id"], name="ringlog_outbox_topic")],
            },
        ),
        migrations.CreateModel(
            name="OutboxIdentity",
            fields=[
                ("id", models.IntegerField(primary_key=True, serialize=False)),
                ("name", models.CharField(max_length=100)),
                ("uuid", models.CharField(max_length=32)),
            ],
            options={"db_table": "ringlog_outbox_identity", "default_permissions": ()},
        ),
        migrations.CreateModel(
            name="ProcessedId",
            fields=[
                ("id", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("expires_ms", models.BigIntegerField()),
            ],
            options={
                "db_table": "ringlog_processed",
                "default_permissions": (),
                "indexes": [models.Index(fields=["expires_ms"], name="ringlog_processed_expiry")],
            },
        ),
    )
