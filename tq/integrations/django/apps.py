"""The Django application, which provides `send_on_commit` and `manage.py tq_worker`."""

from django.apps import AppConfig

from tq import App
from tq.integrations.django.transactions import submit_on_commit


class TqConfig(AppConfig):
    name = "tq.integrations.django"
    label = "tq"

    def ready(self) -> None:
        App.commit_hook = submit_on_commit
