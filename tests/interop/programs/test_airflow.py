"""Airflow's CeleryExecutor runs a DAG through tq, with its metadata in PostgreSQL."""

import json
import secrets
import shutil
from dataclasses import replace

import pytest

from lab.builds import run
from lab.ports import ReservedPort
from lab.servers import PostgresServer, binary, probe
from tests.interop.programs.deployment import TIMEOUT_S, both_workers, deployed
from tests.support.environments import SDK, empty_environment, with_extras
from tests.support.waiting import wait_until
from tq import Client

# This release of the provider fails to import with Celery 5.7, whatever the broker.
PACKAGES = ("apache-airflow==3.3.2", "apache-airflow-providers-celery==3.26.0", "celery==5.6.3")
DRIVERS = ("psycopg2-binary", "asyncpg")
CELERY_APP = "airflow.providers.celery.executors.celery_executor_utils:app"
HEALTH_REQUEST = b"GET /execution/health HTTP/1.0\r\n\r\n"


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """An Airflow to which the SDK was added later, and its versions from before that."""
    environment = empty_environment(tmp_path_factory.mktemp("airflow-environment"))
    environment.install(*PACKAGES, *DRIVERS)
    before = environment.versions()
    environment.install(with_extras(SDK, ["celery"]))
    return environment, before


@pytest.fixture(scope="module")
def postgres():
    with PostgresServer(fsync=False) as server:
        yield server


@pytest.fixture(scope="module")
def airflow(installed, postgres, tmp_path_factory):
    home = tmp_path_factory.mktemp("airflow")
    with deployed(installed[0], home, "airflow_dag.py") as site, ReservedPort() as port:
        (home / "dags").mkdir()
        shutil.move(home / "airflow_dag.py", home / "dags")
        site = replace(site, variables=variables(site, postgres.url, port.number))
        site.run("airflow", "db", "migrate")
        site.run("airflow", "dags", "reserialize")
        with (
            site.start("airflow", "api-server", "--apps", "execution", name="api") as api,
            site.start("airflow", "scheduler", "--skip-serve-logs", name="scheduler"),
        ):
            wait_until(
                lambda: b" 200 " in probe(port.number, HEALTH_REQUEST),
                TIMEOUT_S,
                what=api.log_tail,
                every=0.5,
            )
            yield site


def variables(site, database_url, port):
    settings = {
        "celery__broker_url": site.variables["BROKER_URL"],
        "celery__result_backend": site.variables["BROKER_URL"],
        "core__executor": "CeleryExecutor",
        "core__load_examples": "False",
        "core__execution_api_server_url": f"http://127.0.0.1:{port}/execution/",
        "database__sql_alchemy_conn": database_url.replace("://", "+psycopg2://"),
        "api__host": "127.0.0.1",
        "api__port": str(port),
        "api__base_url": f"http://127.0.0.1:{port}",
        "api__workers": "1",
        "api_auth__jwt_secret": secrets.token_hex(64),
        "usage_data_collection__enabled": "False",
    }
    return {
        **{f"AIRFLOW__{name.upper()}": value for name, value in settings.items()},
        **site.variables,
        "AIRFLOW_HOME": str(site.directory),
        "DO_NOT_TRACK": "1",
        "SCARF_ANALYTICS": "false",
    }


def query(postgres, sql):
    text = run(binary("psql"), postgres.url, "-XAtc", f"select json_agg(found) from ({sql}) found")
    return [tuple(row.values()) for row in json.loads(text.strip() or "[]")]


def test_adding_the_sdk_changes_no_version(installed):
    environment, before = installed

    assert before["celery"] == "5.6.3"
    assert before.items() <= environment.versions().items()


@both_workers
def test_a_dag_runs(airflow, postgres, worker):
    command = ("tq-worker", CELERY_APP, "--concurrency", "2")
    if worker == "celery":
        command = ("airflow", "celery", "worker", "--concurrency", "2", "--skip-serve-logs")
    of_run = f"where run_id = '{worker}'"

    with airflow.start(*command, name=worker) as process:
        airflow.run("airflow", "dags", "trigger", "squares", "--run-id", worker)
        wait_until(
            lambda: query(postgres, f"select state from dag_run {of_run} and end_date is not null"),
            TIMEOUT_S,
            what=process.log_tail,
            every=1,
        )
        listed = json.loads(airflow.run("airflow", "celery", "list-workers", "-o", "json").splitlines()[-1])

    tasks = query(postgres, f"select task_id, state, try_number from task_instance {of_run} order by 1")
    assert tasks == [("report", "success", 1), *[("square", "success", 1)] * 3, ("total", "success", 2)]
    assert query(postgres, f"select value from xcom {of_run} and task_id = 'report'") == [("total=14",)]
    assert [each["queues"] for each in listed] == [["default"]]
    with Client(airflow.variables["BROKER_URL"]) as client:
        assert not client.list_tasks(status="dead_letter").tasks
