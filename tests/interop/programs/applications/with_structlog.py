"""A Django project in one file, with django-structlog's bootstep and its logging set-up."""

import os
from logging.config import dictConfig
from pathlib import Path

import django
import structlog
from celery import Celery, signals
from django.conf import settings
from django.http import HttpResponse
from django.urls import path
from django_structlog.celery.steps import DjangoStructLogInitStep

settings.configure(
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django_structlog"],
    MIDDLEWARE=["django_structlog.middlewares.RequestMiddleware"],
    DJANGO_STRUCTLOG_CELERY_ENABLED=True,
)
django.setup()

app = Celery("with_structlog", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
app.steps["worker"].add(DjangoStructLogInitStep)


@signals.setup_logging.connect
def set_up_logging(**_):
    handlers = {"file": {"class": "logging.FileHandler", "filename": "tasks.jsonl"}}
    loggers = {name: {"handlers": ["file"], "level": "INFO"} for name in ("django_structlog", "shop")}
    dictConfig({"version": 1, "disable_existing_loggers": False, "handlers": handlers, "loggers": loggers})
    structlog.configure(
        processors=[structlog.contextvars.merge_contextvars, structlog.processors.JSONRenderer()],
        logger_factory=structlog.stdlib.LoggerFactory(),
    )


@app.task(name="ship")
def ship():
    structlog.get_logger("shop").info("shipped")


def order(request):
    result = ship.delay()
    result.get(300)
    return HttpResponse(f"{result.id} {structlog.contextvars.get_contextvars()['request_id']}")


urlpatterns = [path("order", order)]

if __name__ == "__main__":
    from django.test import Client

    Path("response").write_bytes(Client().get("/order").content)
