"""Single sign-on through a proxy: the key, the headers and the rules."""

import base64
import json

import pytest
import websockets

from tests.integration.broker.api.rest.serving import running, scripted
from tests.integration.broker.auth.api_clients import APIS, Recorder, server_parts
from tests.integration.broker.auth.keyring import verdict_of
from tests.support.logged import logged
from tests.support.proxy_users import auth
from tq import messages as m
from tq.broker.api.auth import ScrapeGate
from tq.broker.api.rest.routes.events import KEY_REVOKED
from tq.broker.auth.audit import FAILURE_LINES_MAX, USER_LIMITS_MAX, Actor, AuditLog
from tq.broker.auth.rate_limit import BUCKETS_MAX, RateLimiter
from tq.broker.auth.setup import Security
from tq.clock import ManualClock
from tq.config import ConfigProblems, load_broker
from tq.config.models import USER_RULES_MAX
from tq.errors import PermissionDenied

ME, PAUSE, EVENTS = "/api/v1/me", "/api/v1/queues/q/pause", "/api/v1/events"


@pytest.fixture
def load(tmp_path):
    def load(text):
        (tmp_path / "loaded.yaml").write_text(text)
        return load_broker(str(tmp_path / "loaded.yaml"))

    return load


@pytest.fixture
async def security(load):
    found = Security(load(auth()), ManualClock(), None)
    yield found
    found.close()


@pytest.fixture
async def server(security):
    async with scripted(access=security.access, rates=security.rates, check_s=0.01) as found:
        yield found


def as_user(user, groups="", key="proxy-key"):
    return {"authorization": f"Bearer {key}", "x-tq-user": user.encode(), "x-tq-groups": groups.encode()}


def events(server, headers, **options):
    address = f"ws://{server.host}:{server.port}{EVENTS}"
    return websockets.connect(address, additional_headers=as_text(headers), proxy=None, **options)


def as_text(headers):
    return {name: value if isinstance(value, str) else value.decode() for name, value in headers.items()}


# Rules


async def test_each_user_gets_the_first_matching_rule_and_is_named_in_the_audit_log(tmp_path):
    admin, clerk = as_user("a@example.com", "shop, platform"), as_user("c@example.com", "other,shop")
    async with running(tmp_path, auth()) as broker:
        http = broker.http
        with logged() as log:
            created = await http.post("/api/v1/namespaces", json={"name": "shop"}, headers=admin)
            denied = await http.post(PAUSE, headers=clerk)
            elsewhere = await http.get(f"/ns/default{ME}", headers=clerk)
            unmatched = await http.post(PAUSE, headers=as_user("u@example.org", "other"))
            await http.post(PAUSE, headers={"authorization": "Bearer other-key"})
        me = (await http.get(ME, headers=clerk)).json()
        listed = (await http.get("/api/v1/namespaces", headers=clerk)).json()
        inherited = (await http.get(f"/ns/shop{ME}", headers=as_user("v@example.com"))).json()

    assert created.is_success
    assert (me["name"], me["user"], me["namespace"]) == ("sso", "c@example.com", "shop")
    assert me["permissions"] == ["read_tasks", "cancel_tasks"]
    assert [each["name"] for each in listed["namespaces"]] == ["shop"]
    assert (inherited["key_namespace"], inherited["permissions"]) == ("*", ["read_tasks"])
    for answer, user in (
        (denied, "c@example.com"),
        (elsewhere, "c@example.com"),
        (unmatched, "u@example.org"),
    ):
        assert (answer.status_code, answer.json()["code"]) == (403, "PERMISSION_DENIED")
        assert f"user {user!r}" in answer.json()["error"]
    assert [(line["key"], line["user"], line["request"], line["outcome"]) for line in log.lines("audit")] == [
        ("sso", "a@example.com", "CreateNamespace", "ok"),
        ("sso", "c@example.com", "PauseQueue", "PERMISSION_DENIED"),
        ("sso", "c@example.com", "SelectNamespace", "PERMISSION_DENIED"),
        ("sso", "u@example.org", "SignIn", "PERMISSION_DENIED"),
        ("other", None, "PauseQueue", "PERMISSION_DENIED"),
    ]


@pytest.mark.parametrize(
    ("user", "groups", "permissions"),
    [
        ("zoë@example.com", "", ["read_tasks"]),
        ("x" * 243 + "@example.com", "", ["read_tasks"]),
        ("v@example.com", ",, équipe\t,", ["read_kv"]),
        ("v@example.com", "Platform,platforms,platform\u00a0", ["read_tasks"]),
        ("[a]?", "", ["write_kv"]),
        ("ab", "", None),
        ("platform", "", None),
        ("v@example.com.example.org", "", None),
        ("v@exampleXcom", "", None),
        ("v@Example.com", "", None),
    ],
)
async def test_names_match_exactly_except_for_a_star(server, user, groups, permissions):
    assert (await server.http.get(ME, headers=as_user(user, groups))).json().get("permissions") == permissions


async def test_groups_may_come_in_several_headers(server):
    headers = [*as_user("u", "other").items(), ("x-tq-groups", "platform")]
    assert (await server.http.post(PAUSE, headers=headers)).status_code == 200


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (auth("[]"), "found 0 rules"),
        (auth(""), "found 0 rules"),
        (auth("\n        - {user: u, permissions: [admin]}" * (USER_RULES_MAX + 1)), "expected 1 to 100"),
        (auth("[{permissions: [admin]}]"), "either group or user"),
        (auth("[{group: g, user: u, permissions: [admin]}]"), "either group or user"),
        (auth("[{group: g, permissions: []}]"), "no permissions"),
        (auth("[{group: g}]"), "required key is missing"),
        (auth("[{group: 'a,b', permissions: [admin]}]"), "without commas"),
        (auth("[{user: 'u ', permissions: [admin]}]"), "outer spaces"),
        (auth("[{user: '', permissions: [admin]}]"), "1 to 255"),
        (auth("[{group: g, permissions: [admin]}]", "read_tasks"), "lacks admin"),
        (auth("[{group: g, permissions: [admin], namespace: '*'}]", more=""), "only the namespace 'default'"),
        (auth("[{group: g, permissions: [admin], namespace: b}]", more="namespace: a"), "not 'b'"),
    ],
    ids=lambda value: "" if "\n" in value else value,
)
def test_an_invalid_rule_is_reported_once_with_its_line(load, text, problem):
    with pytest.raises(ConfigProblems) as caught:
        load(text)
    (found,) = caught.value.problems
    assert problem in str(found)
    assert found.path.startswith("auth.api_keys[1].users") and found.line == 11


def test_the_most_rules_are_accepted(load):
    rules = "\n        - {user: u, permissions: [read_tasks], namespace: default}" * USER_RULES_MAX
    assert len(load(auth(rules, "read_tasks", "")).auth.api_keys[1].users) == USER_RULES_MAX


# The key and the headers


@pytest.mark.parametrize(
    "users", [[], [b""], [b"u", b"u"], [b"u" * 256], [b"a\tb"], [b"\xff"], ["\u202eu".encode()]]
)
async def test_the_key_needs_exactly_one_printable_user(server, users):
    headers = [("authorization", "Bearer proxy-key"), ("x-tq-groups", "platform")]
    answer = await server.http.post(PAUSE, headers=headers + [("x-tq-user", user) for user in users])

    assert (answer.status_code, answer.json()["code"]) == (401, "AUTHENTICATION_FAILED")
    assert "X-Tq-User" in answer.json()["error"]


@pytest.mark.parametrize("name", APIS)
async def test_without_a_user_the_key_can_send_nothing_on_any_api(security, name):
    recorder = Recorder()
    async with APIS[name].open(server_parts(security.access, recorder)) as client:
        codes = {await client.send(each, "proxy-key") for each in APIS[name].offers - {m.GetHealth, m.Ping}}

    assert codes == {"AUTHENTICATION_FAILED"}
    assert recorder.seen == []


async def test_the_key_does_not_work_on_the_metrics_port(security):
    parts = server_parts(security.access, Recorder())
    rejection = await ScrapeGate(parts.service, parts.counters, None)("Bearer proxy-key", "127.0.0.1")

    assert rejection.status == 401 and "only on the REST port" in rejection.text


async def test_a_user_is_refused_unless_the_key_has_users(server):
    headers = as_user("a@example.com", "platform", "other-key")
    refused = await server.http.get(ME, headers=headers)
    del headers["authorization"]

    assert refused.status_code == 403 and "no API key with `users`" in refused.json()["error"]
    assert (await server.http.get(ME, headers=headers)).status_code == 401


async def test_a_key_that_the_browser_offers_does_not_replace_its_user(server):
    offered = "tq.bearer." + base64.urlsafe_b64encode(b"other-key").decode().rstrip("=")
    with pytest.raises(websockets.InvalidStatus) as caught:
        await events(server, as_user("unmatched"), subprotocols=["tq.events", offered])

    assert "user 'unmatched'" in json.loads(caught.value.response.body)["error"]


@pytest.mark.parametrize(
    ("headers", "is_allowed"),
    [
        ({}, True),
        (
            {"origin": "https://tq.example", "sec-fetch-site": "same-origin", "x-forwarded-proto": "https"},
            True,
        ),
        ({"origin": "https://wiki.tq.example"}, False),
        ({"origin": "null"}, False),
        ({"origin": "http://tq.example", "sec-fetch-site": "cross-site"}, False),
        ({"origin": "http://tq.example", "x-forwarded-proto": "https"}, False),
        ({"sec-fetch-site": "same-site"}, False),
    ],
)
async def test_a_user_writes_and_subscribes_only_from_the_proxys_origin(server, headers, is_allowed):
    headers = as_user("u", "platform") | {"x-forwarded-host": "tq.example"} | headers
    try:
        async with events(server, headers):
            subscribed = 200
    except websockets.InvalidStatus as error:
        subscribed = error.response.status_code
    written = (await server.http.post(PAUSE, headers=headers)).status_code

    assert subscribed == written == (200 if is_allowed else 403)
    assert (await server.http.get(ME, headers=headers)).status_code == 200


async def test_only_a_reload_that_changes_the_rules_closes_the_keys_streams(server, security, load):
    async with events(server, as_user("v@example.com")) as socket:
        key = await verdict_of(security.access, "proxy-key")
        (await security.prepare(load(auth())))()
        assert await verdict_of(security.access, "proxy-key") is key
        await socket.send("{}")
        assert json.loads(await socket.recv())["type"] == "filter"

        (await security.prepare(load(auth("[{group: platform, permissions: [admin]}]"))))()
        await socket.wait_closed()

    assert socket.close_code == KEY_REVOKED
    assert (await server.http.get(ME, headers=as_user("v@example.com"))).status_code == 403


# Limits


async def test_each_user_has_a_rate_limit_of_the_keys_size(server):
    busy, quiet = as_user("busy", "platform"), as_user("quiet", "platform")
    statuses = {(await server.http.post(PAUSE, headers=busy)).status_code for _ in range(100)}
    refused, other = await server.http.post(PAUSE, headers=busy), await server.http.post(PAUSE, headers=quiet)

    assert statuses == {200}
    assert refused.status_code == 429 and "user 'busy'" in refused.json()["error"]
    assert (other.status_code, other.headers["x-ratelimit-remaining"]) == (200, "99")


def test_many_users_evict_neither_a_keys_bucket_nor_an_active_users():
    rates = RateLimiter(ManualClock().monotonic_ms)

    def is_admitted(user):
        return rates.charge(1, name="key", rate_per_s=1, address="", user=user) is None

    assert is_admitted("") and is_admitted("idle") and is_admitted("active")
    for number in range(BUCKETS_MAX):
        assert is_admitted(str(number))
        assert number % 1_000 or not is_admitted("active")

    assert [is_admitted(user) for user in ("", "active", "idle")] == [False, False, True]


def test_a_flood_from_one_user_hides_no_others_and_many_users_write_bounded_lines():
    audit = AuditLog(ManualClock().monotonic_ms)
    users = ["flood"] * 2 * FAILURE_LINES_MAX + [str(number) for number in range(1_000)]
    with logged() as log:
        for user in users:
            audit.record(Actor("sso", "", "default", user), "Purge", {}, PermissionDenied())
        audit.flush()

    written = [line["user"] for line in log.lines("audit")]
    withheld = {line["user"]: line["count"] for line in log.lines("audit_withheld")}
    others = USER_LIMITS_MAX - 1 + FAILURE_LINES_MAX
    assert written == ["flood"] * FAILURE_LINES_MAX + [str(number) for number in range(others)]
    assert withheld == {"flood": FAILURE_LINES_MAX, None: 1_000 - others}
