from urllib.parse import urlsplit

from importer import URL

url = urlsplit(URL)
if url.scheme == "sqlite":
    database = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {"timeout": 60}}
else:
    database = {"ENGINE": "django.db.backends.postgresql", "HOST": url.hostname, "PORT": url.port}

DATABASES = {"default": {**database, "NAME": url.path[1:], "USER": url.username, "CONN_MAX_AGE": None}}
INSTALLED_APPS = ["tq.integrations.django"]
TASKS = {"default": {"BACKEND": "tq.integrations.django.Backend", "QUEUES": []}}
