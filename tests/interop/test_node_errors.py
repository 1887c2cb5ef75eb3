"""The errors of axios, fetch, pg, the AWS SDK and Stripe's client, in a replay on the packed SDK."""

import shutil

from lab.builds import run
from lab.processes import TCP_ONLY, broker_address
from tests.conformance.node import node, pack
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tq import Client
from tq.messages import ListSteps, ListTasks
from tq.messages.workflows import FAILED
from tq.model.limits import PAGE_TASKS_MAX

INSTALL = ("npm", "install", "--no-audit", "--no-fund", "--prefer-offline")
SECRET = "fake0credential"


def test_a_replay_takes_the_same_branch_or_names_the_loss_and_no_credential_is_stored(tmp_path):
    project = shutil.copytree(ROOT / "tests" / "interop" / "node_clients", tmp_path / "project")
    run(*INSTALL, pack(tmp_path, tmp_path), directory=project)

    with start_broker(tmp_path / "broker", *TCP_ONLY) as broker, Client(broker_address(broker)) as client:
        env = {
            "TQ_BROKER_ADDR": broker_address(broker),
            "SECRET": SECRET,
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        report = run(node(), "--test-reporter=tap", "errors.test.mjs", directory=project, env=env)
        tasks = client.call(ListTasks(limit=PAGE_TASKS_MAX)).tasks
        pages = [client.call(ListSteps(task.task_id, for_replay=True)) for task in tasks]

    assert f"\n# pass {len(tasks)}\n# fail 0\n" in report
    failures = [step for page in pages for step in page.steps if step.state == FAILED]
    assert failures and all(step.value for step in failures)
    assert SECRET not in repr((tasks, pages))
