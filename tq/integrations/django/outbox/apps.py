"""The Django application. Installing it routes every submit-on-commit through the outbox."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    name = "tq.integrations.django.outbox"
    label = "tq_outbox"
    verbose_name = "tq outbox"
