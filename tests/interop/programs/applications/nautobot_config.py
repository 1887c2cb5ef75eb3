"""Nautobot's settings. It contacts nothing but its private servers."""

import os
from pathlib import Path

from nautobot.core.settings import *  # noqa: F403
from nautobot.core.settings import CACHES, DATABASES

SECRET_KEY = os.environ["NAUTOBOT_SECRET_KEY"]
INSTALLATION_METRICS_ENABLED = False
RELEASE_CHECK_URL = ""

DATABASES["default"].update(NAME="tq", USER="tq", HOST="127.0.0.1", PORT=os.environ["POSTGRES_PORT"])
CACHES["default"]["LOCATION"] = os.environ["REDIS_URL"]

CELERY_BROKER_URL = os.environ["BROKER_URL"]
CELERY_HEALTH_PROBES_AS_FILES = True
CELERY_WORKER_HEARTBEAT_FILE = str(Path(__file__).with_name("heartbeat"))
CELERY_WORKER_READINESS_FILE = str(Path(__file__).with_name("ready"))
