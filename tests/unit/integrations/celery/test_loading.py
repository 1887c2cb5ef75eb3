"""`tq-worker` finds a Celery application behind proxies."""

import sys

import pytest
from celery import Celery
from celery.local import PromiseProxy, Proxy
from werkzeug.local import LocalProxy

from tq import BadRequest
from tq.app.loading import load_app

CELERY = Celery("proxied", broker="tq://127.0.0.1:1", set_as_current=False)


@CELERY.task(name="only_here", shared=False)
def only_here(): ...


@pytest.fixture
def load(monkeypatch):
    def load(target):
        monkeypatch.setitem(vars(sys.modules[__name__]), "target", target)
        return load_app(f"{__name__}:target")

    return load


@pytest.mark.parametrize(
    "wrap",
    [
        Proxy,
        PromiseProxy,
        LocalProxy,
        lambda get: LocalProxy(lambda: Proxy(get)),
        lambda get: lambda: Proxy(get),
    ],
    ids=["celery", "promise", "werkzeug", "nested", "factory"],
)
def test_a_proxy_is_resolved_once_because_another_thread_may_see_another_object(load, wrap):
    found = iter([CELERY])

    assert "only_here" in load(wrap(lambda: next(found))).declared_parameters()


def test_a_proxy_of_itself_is_refused(load):
    endless = LocalProxy(lambda: endless)

    with pytest.raises(BadRequest, match="behind 10 or more proxies"):
        load(endless)
