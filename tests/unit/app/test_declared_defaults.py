"""The defaults that a worker declares for filters."""

import pytest

from tq import App, Encryption
from tq.app.tasks.parameters import parameters_of


def test_scalar_defaults_are_declared():
    def export(customer, report="daily", pages=3, tags=(), *, draft=False, note=None): ...

    assert dict(parameters_of(export).defaults) == {
        "report": '"daily"',
        "pages": "3",
        "draft": "false",
        "note": "null",
    }


def test_a_default_whose_name_suggests_a_secret_is_not_declared():
    def call(api_key="abc", password="hunter", pin=1234, authToken="x"): ...  # noqa: N803

    assert parameters_of(call).defaults == ()


@pytest.mark.parametrize("value", ["redis://u:p@db", "sk_live_1", "Bearer a", "a1" * 10, "x" * 99, 10**30])
def test_a_default_whose_value_suggests_a_secret_is_not_declared(value):
    assert parameters_of(lambda target=value: None).defaults == ()


@pytest.mark.parametrize("encryption", [None, Encryption(keys={"k1": bytes(range(32))})])
def test_an_app_with_encryption_declares_no_default(encryption):
    app = App(encryption=encryption)

    @app.task(name="export")
    def export(report="daily"): ...

    assert bool(app.declared_parameters()["export"].defaults) == (encryption is None)
