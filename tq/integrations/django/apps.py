"""The Django application, which provides `send_on_commit` and `manage.py tq_worker`."""

from django.apps import AppConfig

from tq.app.framework.sending import AppConnection
from tq.integrations.django.transactions import submit_on_commit


class TqConfig(AppConfig):
    name = "tq.integrations.django"
    label = "tq"

    def ready(self) -> None:
        AppConnection.commit_hook = submit_on_commit
