"""Nautobot's Celery application for `tq-worker`, after the set-up that `nautobot-server` does."""

import nautobot

nautobot.setup()

from nautobot.core.celery import app  # noqa: E402, F401
