"""Paths that are stored outside tq's source, and so outlive an upgrade of it."""

from pkgutil import resolve_name

import pytest

WRITTEN_BY_0_2_0 = (
    "tq.admin.main:main",
    "tq.broker.main:main",
    "tq.integrations.celery.backend:Backend",
    "tq.integrations.celery.loader:load",
    "tq.integrations.celery.register:SERIALIZER",
    "tq.integrations.django.loader:load",
    "tq.integrations.rustq.rabbitmq.engine:DeploymentEngine",
    "tq.integrations.rustq.redis_storage:RedisStorage",
    "tq.integrations.rustq.tq_engine:BrokerEngine",
    "tq.testing",
    "tq.worker.main:main",
)
"""An editable installation keeps these entry points until it is installed again."""


@pytest.mark.parametrize("path", WRITTEN_BY_0_2_0)
def test_entry_point_of_an_older_installation_resolves(path):
    assert resolve_name(path)


def test_transport_path_works_in_a_celery_setting():
    from kombu import Connection

    connection = Connection(transport="tq.integrations.celery.transport:Transport")

    assert connection.get_transport_cls().driver_type == "tq"
