"""Which namespace an address selects, for each kind of caller."""

import pytest
from celery import Celery

from tq import App, BadRequest
from tq.app.sending.connection import AppConnection
from tq.config.values import BrokerAddress, InvalidSetting
from tq.integrations.celery.endpoint import endpoint_of, result_endpoint_of
from tq.model.parsing import namespace_in, parse_addresses, parse_location
from tq.worker.settings import connect_options
from tq.worker.startup import StartupSettings


@pytest.mark.parametrize(
    "addresses",
    [
        "tq://a:1,[::1]:2/shop",
        "a:1,[::1]:2/shop/",
        "tq://a:1/shop, tq://[::1]:2/shop",
        ["TQ://a:1/shop", "[::1]:2"],
    ],
)
def test_a_path_names_the_namespace_of_every_address(addresses):
    location = parse_location(addresses)
    assert location == (parse_addresses("a:1,[::1]:2"), "shop")
    assert parse_location(location.urls) == location


@pytest.mark.parametrize("address", ["a", "tq://a", "tq://a:6379/"])
def test_without_a_path_the_key_decides(address):
    assert parse_location(address).urls == ("a:6379",)


@pytest.mark.parametrize(
    ("addresses", "message"),
    [
        ("a/shop,b/staging", "both 'shop' and 'staging'"),
        ("a/Shop", "not a valid namespace name"),
        ("a/shop/more", "not a valid namespace name"),
        ("a/shop?tls=1", "not a valid namespace name"),
        ("a//", "not a valid namespace name"),
        ("a/" + "x" * 64, "64 characters"),
        ("tq:///shop", "not host:port"),
        ("tq://a:1,b:2/", "'b:2/' ends with a slash but names no namespace"),
        ("a:1/", "ends with a slash"),
        ("redis://a/0", "only allowed prefix"),
    ],
)
def test_an_invalid_path_is_rejected(addresses, message):
    with pytest.raises(BadRequest, match=message):
        parse_location(addresses)


def test_a_setting_with_a_trailing_slash_names_the_cause():
    with pytest.raises(InvalidSetting, match="ends with a slash"):
        BrokerAddress().read("a:1/")


@pytest.mark.parametrize(
    ("flag", "own", "expected"),
    [
        ("", "a/shop", ("a:6379/shop",)),
        ("b,c", "a/shop", ("b:6379/shop", "c:6379/shop")),
        ("tq://b,c/staging", "a/shop", ("b:6379/staging", "c:6379/staging")),
        ("b", "a", ("b:6379",)),
    ],
)
def test_a_workers_flag_never_drops_the_apps_namespace(flag, own, expected, monkeypatch):
    monkeypatch.setattr(AppConnection, "_worker_settings", None)
    monkeypatch.setattr(AppConnection, "_replaced", None)
    addresses = [BrokerAddress().read(part) for part in flag.split(",") if part]
    startup = StartupSettings("", "info", "json", addresses, None, False, None, False, None, None)

    assert connect_options(startup.share_connection(App(own))).urls == expected
    assert parse_location(App().dialing()["addresses"]).urls == expected


@pytest.mark.parametrize(
    ("broker", "backend", "expected"),
    [
        ("tq://b1", "tq://b1", ("", "")),
        ("tq://b1/0", "tq://b1/1", ("", "")),
        ("tq://b1//", "tq://b1/%2F", ("", "")),
        ("tq://b1,b2/2", "tq://b2/3", ("2", "2")),
        ("tq://b1/2", "tq://b1/0", ("2", "2")),
        ("tq://b1//shop", "tq://b1", ("shop", "shop")),
        ("tq://b1/shop", "tq://b1/results", ("shop", "results")),
        ("tq://b1/shop", "tq://other/3", ("shop", "3")),
    ],
)
def test_celerys_results_stay_with_their_tasks_unless_named(broker, backend, expected):
    endpoints = endpoint_of(broker), result_endpoint_of(backend, broker)
    assert tuple(namespace_in(each.settings["addresses"]) for each in endpoints) == expected
    with Celery(broker=broker, backend=backend, set_as_current=False) as app:
        assert (app.connection().transport.endpoint.client, app.backend.client) == tuple(
            each.client for each in endpoints
        )
