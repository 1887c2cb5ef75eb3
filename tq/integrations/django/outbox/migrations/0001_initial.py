"""Creates the outbox table."""

from django.db import migrations, models
from django.utils import timezone


class Migration(migrations.Migration):
    initial = True

    operations = [
        migrations.CreateModel(
            name="OutboxTask",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("task_id", models.UUIDField(db_index=True)),
                ("task_type", models.CharField(max_length=255)),
                ("backend", models.CharField(blank=True, max_length=255)),
                ("queue", models.CharField(max_length=255)),
                ("is_scheduled", models.BooleanField(default=False)),
                ("spec", models.BinaryField()),
                ("created_at", models.DateTimeField(default=timezone.now)),
                ("rejections", models.PositiveIntegerField(default=0)),
                ("error", models.TextField(blank=True)),
                ("retry_at", models.DateTimeField(blank=True, null=True)),
            ],
        )
    ]
