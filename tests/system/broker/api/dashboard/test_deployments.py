"""Counting and cancelling through a failover, TLS, single sign-on, a namespace, StackDuck and Firefox."""

import ssl
from contextlib import ExitStack, closing

from lab.proxies import Nginx
from lab.servers import PostgresServer, RedisServer
from tests.integration.broker.auth.certificates import Authority
from tests.support.brokers import start_broker, start_cluster
from tests.support.proxy_users import auth
from tests.system.broker.api.dashboard.firefox import firefox
from tests.system.broker.api.dashboard.sign_in import SIGN_IN, set_user
from tests.system.broker.api.dashboard.site import Tab, finished, serving
from tq import Client, Task


def count_and_cancel(tab, client):
    """Cancel one type from its count, while another of its tasks arrives."""
    client.submit_tasks([Task(task_type) for task_type in ("noisy", "noisy", "noisy", "calm")])
    tab.open("/tasks?by=type", "tasks")
    assert tab.rows("counts") == ["noisy", "calm"]
    tab.row("counts", "noisy").get_by_role("link").click()
    tab.find("cancel-all").click()
    tab.find("bulk-cancel").wait_for()
    client.submit_task("noisy")
    tab.confirm()

    assert finished(tab) == 3
    assert client.count_tasks(by="type").groups == {"calm": 1, "noisy": 1}
    tab.check()


def test_tls(browser, tmp_path):
    authority = Authority(tmp_path, "tls")
    trust = ssl.create_default_context(cafile=authority.path)
    pair = authority.issue("broker")
    flags = ("--tls-cert", pair.cert, "--tls-key", pair.key)
    with start_broker(tmp_path, "--grpc-port", "null", *flags) as broker:
        found = broker.wait_for_event("ready")["addresses"]
        tab = Tab(browser, f"https://{found['rest']}", ignore_https_errors=True)
        with closing(tab), Client(found["tcp"], tls=trust) as client:
            count_and_cancel(tab, client)
            tab.page.locator('body[data-live="live"]').wait_for()


def test_single_sign_on(browser, tmp_path):
    rules = '[{user: "*@example.com", permissions: [read_tasks, cancel_tasks]}]'
    config = auth(rules).replace("permissions: [read_tasks]\n", "permissions: [admin]\n")
    with (
        serving(tmp_path, key="other-key", config=config) as site,
        Nginx(site.origin.removeprefix("http://"), {"proxy_http_version": SIGN_IN}) as nginx,
        closing(Tab(browser, nginx.url)) as tab,
    ):
        set_user(tab, "operator@example.com")
        count_and_cancel(tab, site.client)
        assert tab.find("retry-all").count() == 0


def test_a_namespace(browser, tmp_path):
    with serving(tmp_path) as site, closing(Tab(browser, f"{site.origin}/ns/staging")) as tab:
        site.call("POST", "/namespaces", {"name": "staging"})
        outside = site.client.submit_task("noisy")
        with Client(f"tq://{site.address}/staging") as client:
            count_and_cancel(tab, client)
        assert site.status(outside) == "pending"


def test_stackduck(browser, tmp_path):
    with RedisServer() as redis, PostgresServer(fsync=False) as postgres:
        config = f"backend:\n  redis_url: {redis.url}\n  database_url: {postgres.url}\n"
        with serving(tmp_path, config=config) as site, closing(Tab(browser, site.origin)) as tab:
            tab.may_fail = True
            count_and_cancel(tab, site.client)

            tab.open("/tasks?status=cancelled", "tasks")
            tab.find("tasks").locator("tbody input").first.check()
            tab.find("bulk-bar").locator("[data-test=delete]").click()
            tab.confirm()
            assert finished(tab, 1) == 1
            tab.open("/queues", "queues")
            tab.find("purge").click()
            tab.confirm(typed="stackduck")
            assert finished(tab) == 2
            tab.page.locator('body[data-live="polling"]').wait_for()


def test_a_failover_halfway_cancels_exactly_what_was_confirmed(browser, tmp_path):
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        leader = brokers.wait_for_leader()
        client = stack.enter_context(Client(brokers.addresses))
        client.submit_tasks([Task("unserved", fair_by=key) for key in ("noisy", "calm") * 1_200])
        origin = f"http://{brokers.api_address(brokers.followers()[0], 'rest')}"
        tab = stack.enter_context(closing(Tab(browser, origin)))
        tab.may_fail = True
        steps = []

        def step(route):
            steps.append(route)
            if len(steps) == 2:
                brokers.kill(leader)
                client.submit_tasks([Task("unserved", fair_by="noisy") for _ in range(5)])
            route.continue_()

        tab.open("/tasks?key=noisy", "tasks")
        tab.page.route("**/tasks/bulk/cancel", step)
        tab.find("cancel-all").click()
        tab.confirm()

        assert finished(tab) == 1_200
        assert client.count_tasks(by="key").groups == {"calm": 1_200, "noisy": 5}
        tab.check()


def test_firefox(tmp_path):
    with serving(tmp_path) as site, firefox(tmp_path / "profile") as tab:
        site.client.submit_tasks([Task("unserved", fair_by=key) for key in ("noisy", "noisy", "calm")])
        for page in ("queues", "limits", "dlq", "schedules", "workers", "cluster", "timings", "search", ""):
            tab.open(f"{site.origin}/{page}")
            tab.text(f'body[data-live="live"] main[data-page="{page or "overview"}"][aria-busy="false"]')

        tab.open(f"{site.origin}/tasks?by=key")
        tab.click('[data-id="noisy"] a')
        tab.text("table[data-test=tasks]")
        tab.click("[data-test=cancel-all]")
        tab.click("dialog[open] [data-test=confirm]")

        assert "2 cancelled" in tab.text("[data-test=progress][data-state=done]")
        assert site.client.count_tasks(by="key").groups == {"calm": 1}
        assert tab.errors == []
