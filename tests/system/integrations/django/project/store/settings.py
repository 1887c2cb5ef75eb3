"""Settings of the test project. The environment names the servers."""

import json
import os

from tq import Encryption, Offload

SECRET_KEY = "not a secret"
USE_TZ = True
TIME_ZONE = "Asia/Tokyo"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["tq.integrations.django", "tq.integrations.django.outbox", "store", "billing"]
if "STORE_KEY" in os.environ:
    TQ_ENCRYPTION = Encryption({"k1": bytes.fromhex(os.environ["STORE_KEY"])})
if "STORE_OBJECTS" in os.environ:
    TQ_OFFLOAD = Offload(os.environ["STORE_OBJECTS"], above="1KiB")
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": os.environ["STORE_DATABASE_PORT"],
        "NAME": "tq",
        "USER": "tq",
        **json.loads(os.environ.get("STORE_DATABASE_OPTIONS", "{}")),
    }
}
if DATABASES["default"]["ENGINE"].endswith("mysql"):
    import pymysql

    pymysql.install_as_MySQLdb()  # mysqlclient would need a compiler
DATABASES["second"] = dict(DATABASES["default"])


def _backend(**options):
    return {
        "BACKEND": "tq.integrations.django.Backend",
        "QUEUES": ["default", "mail"],
        "OPTIONS": {"URL": f"tq://{os.environ['STORE_BROKER']}", **options},
    }


TASKS = {
    "default": _backend(),
    "at_once": _backend(ON_COMMIT=False),
    "retried": _backend(MAX_RETRIES=1),
    "hurried": _backend(TIMEOUT="200ms"),
}
