"""Chromium signs in through oauth2-proxy and node-oidc-provider, with the files in deploy/proxies."""

import json
import re
import secrets
import shutil
from contextlib import ExitStack

import httpx
import pytest

from lab.builds import cache_directory, run
from lab.ports import LOOPBACK, ReservedPort
from lab.processes import Process
from lab.proxies import edited
from tests.integration.broker.auth.keyring import hash_of
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.broker.api.dashboard.site import Tab, browsing, serving
from tq import Client

PROXY_VERSION = "7.15.1"
PROXY_KEY, OPS_KEY = "proxy-key", "ops-key"
ADMIN, CLERK, VIEWER, OUTSIDER = (
    "admin@example.com",
    "clerk@example.com",
    "viewer@example.com",
    "x@example.org",
)
GROUPS = {ADMIN: ["staff", "platform"], CLERK: ["staff", "shop"], VIEWER: [], OUTSIDER: ["staff"]}
FETCH = """async ([path, options]) => {
    const response = await fetch(path, options);
    return [response.status, await response.json()];
}"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A broker with the manual's rules."""
    section = (ROOT / "docs/operations/security.md").read_text().partition("## Single sign-on")[2]
    config = re.search(r"```yaml\n(.*?)```", section, re.DOTALL)[1].replace("${SSO_HASH}", hash_of(PROXY_KEY))
    config += f"    - {{name: ops, key_hash: '{hash_of(OPS_KEY)}', permissions: [admin], namespace: '*'}}\n"
    with serving(tmp_path_factory.mktemp("broker"), key=OPS_KEY, config=config) as found:
        found.call("POST", "/namespaces", {"name": "shop"})
        yield found


def proxy_program():
    if found := shutil.which("oauth2-proxy"):
        return found
    prefix = cache_directory() / f"oauth2-proxy-{PROXY_VERSION}"
    if not (prefix / "bin" / "oauth2-proxy").exists():
        channel = ("--override-channels", "--channel", "conda-forge")
        run("micromamba", "create", "--yes", "--prefix", prefix, *channel, f"oauth2-proxy={PROXY_VERSION}")
    return prefix / "bin" / "oauth2-proxy"


def wait_for_answer(process, url):
    def answers():
        assert process.is_running, process.log_tail()
        try:
            return httpx.get(url, trust_env=False, timeout=DEADLINE_S).is_success
        except httpx.ConnectError:
            return False

    wait_until(answers, DEADLINE_S, what=process.log_tail)


@pytest.fixture(scope="module")
def origin(site, copy_to_cache):
    """The proxy's. Only the addresses in the shipped files change."""
    project, directory = copy_to_cache("tests/interop/oidc"), site.directory
    run("npm", "ci", "--no-audit", "--no-fund", directory=project)
    with ExitStack() as stack:
        provider_port, port = (stack.enter_context(ReservedPort()).number for _ in range(2))
        # Chromium accepts a secure cookie from localhost without TLS.
        issuer, found = f"http://{LOOPBACK}:{provider_port}", f"http://localhost:{port}"
        secret = secrets.token_hex()
        client = {"client_id": "tq", "client_secret": secret, "redirect_uris": [f"{found}/oauth2/callback"]}
        command = ["node", project / "provider.js", *map(json.dumps, (provider_port, client, GROUPS))]
        provider = stack.enter_context(Process(command, log_path=directory / "provider.log"))
        wait_for_answer(provider, f"{issuer}/.well-known/openid-configuration")

        addresses = {
            ":4180": f":{port}",
            "https://login.example.com": issuer,
            "http://host1:8080": site.origin,
        }
        (directory / "proxy.yaml").write_text(edited("oauth2-proxy.yaml", addresses))
        (directory / "proxy.cfg").write_text(edited("oauth2-proxy.cfg", {"https://tq.example.com": found}))
        command = [
            proxy_program(),
            "--config",
            directory / "proxy.cfg",
            "--alpha-config",
            directory / "proxy.yaml",
        ]
        env = {
            "OIDC_CLIENT_SECRET": secret,
            "OAUTH2_PROXY_COOKIE_SECRET": secrets.token_hex(16),
            "TQ_PROXY_AUTHORIZATION": f"Bearer {PROXY_KEY}",
        }
        proxy = stack.enter_context(Process(command, log_path=directory / "proxy.log", env=env))
        wait_for_answer(proxy, f"http://{LOOPBACK}:{port}/ping")
        yield found


@pytest.fixture(scope="module")
def browser():
    with browsing() as found:
        yield found


@pytest.fixture
def sign_in(browser, origin):
    """Return a function that opens a tab of a signed-in user."""
    tabs = []

    def sign_in(user, path="/", page="overview"):
        tabs.append(tab := Tab(browser, origin))
        tab.may_fail = True
        tab.page.goto(origin + path)
        enter_email(tab, user)
        tab.shown(page)
        return tab

    yield sign_in
    for tab in tabs:
        tab.close()
    assert [error for tab in tabs for error in tab.errors] == []


def enter_email(tab, user):
    tab.page.locator('input[name="email"]').fill(user)
    tab.page.get_by_role("button", name="Sign in", exact=True).click()


def audited(site, **fields):
    return [line for line in site.broker.events() if (fields | {"event": "audit"}).items() <= line.items()]


def test_three_users_get_their_three_roles(site, sign_in):
    task_id = site.client.submit_task("unserved", queue="mail")
    with Client(f"tq://{site.address}/shop", api_key=OPS_KEY) as shop:
        shop_task_id = shop.submit_task("unserved", queue="orders")
    found = {}
    for user, task in ((ADMIN, task_id), (CLERK, shop_task_id), (VIEWER, task_id)):
        tab = sign_in(user)
        tab.find("user").get_by_text(user).wait_for()
        tab.open(f"/tasks/{task}", "task")
        tab.page.locator('body[data-live="live"]').wait_for()
        found[user] = {name for name in ("cancel", "clone") if tab.find(name).count()}
        tab.open("/queues", "queues")
        assert ("orders" in tab.rows("queues")) == (user == CLERK) != ("mail" in tab.rows("queues"))

    assert found == {ADMIN: {"cancel", "clone"}, CLERK: {"cancel"}, VIEWER: set()}


def test_a_user_without_a_rule_is_told_so(sign_in):
    page = sign_in(OUTSIDER, page="unreachable").shown()

    assert "No access" in page.inner_text() and f"user '{OUTSIDER}' matches no rule" in page.inner_text()


def test_updates_are_live_and_the_audit_log_names_the_person(site, sign_in):
    tab = sign_in(ADMIN, "/queues", "queues")
    tab.page.locator('body[data-live="live"]').wait_for()
    task_id = site.client.submit_task("unserved", queue="live")
    tab.row("queues", "live").wait_for()
    tab.open(f"/tasks/{task_id}", "task")
    tab.find("cancel").click()
    tab.confirm()

    (line,) = wait_until(lambda: audited(site, request="Cancel"), what="no audit line")
    assert (line["key"], line["user"], line["outcome"]) == ("sso", ADMIN, "ok")
    assert site.status(task_id) == "cancelled"


def test_a_queue_name_with_slashes_passes_the_proxy(sign_in):
    status, answer = sign_in(ADMIN).page.evaluate(
        FETCH, ["/api/v1/queues/a%2F%2Fb/pause", {"method": "POST"}]
    )

    assert (status, answer["queue"]) == (200, "a//b")


def test_headers_from_the_browser_change_nothing(site, origin, sign_in):
    headers = {"X-Tq-User": ADMIN, "X-Tq-Groups": "platform", "Authorization": f"Bearer {OPS_KEY}"}
    # This user has no groups, so the proxy has nothing to overwrite that header with.
    status, me = sign_in(VIEWER).page.evaluate(FETCH, ["/api/v1/me", {"headers": headers}])
    signed_out = httpx.get(f"{origin}/api/v1/me", headers=headers, trust_env=False, timeout=DEADLINE_S)
    direct = httpx.get(f"{site.origin}/api/v1/me", headers=headers, trust_env=False, timeout=DEADLINE_S)

    assert (status, me["name"], me["user"], me["permissions"]) == (200, "sso", VIEWER, ["read_tasks"])
    assert signed_out.status_code == 401
    assert direct.status_code == 403


def test_a_write_from_another_origin_is_refused(site, origin, sign_in):
    page, url = sign_in(ADMIN).page, f"{origin}/api/v1/queues/forged/pause"
    # Another port of the same host is the same site, so the browser sends the proxy's cookie.
    page.goto(site.origin.replace(LOOPBACK, "localhost") + "/livez")
    page.set_content(f'<form method="post" action="{url}"><button>Send</button></form>')
    with page.expect_response(url) as sent:
        page.get_by_role("button").click()

    assert sent.value.status == 403 and "cross-origin" in sent.value.json()["error"]
    assert audited(site, target={"queue": "forged"}) == []


def test_an_expired_sign_in_is_renewed_without_a_key(origin, sign_in):
    tab = sign_in(VIEWER, "/workers", "workers")
    tab.page.context.clear_cookies()
    tab.page.get_by_role("button", name="Sign in again").wait_for()
    assert tab.find("key").count() == 0
    tab.page.get_by_role("button", name="Sign in again").click()
    enter_email(tab, VIEWER)

    tab.shown("workers")
    assert tab.page.url == f"{origin}/workers"
