"""An old and a new release of one program for each kind of worker. `RELEASE` chooses between them.

Only the old release has `removed`, `before` and `moved_from`. Only the new one has `added`, `after` and
`moved_to`, which also answers to `moved_from`. Both have `kept`.
"""

import sys

from lab.processes import Process, program
from tests.conformance import node

NAMES = {"old": "kept removed before moved_from", "new": "kept added after moved_to"}

NATIVE = """
import os
import tq

def plain(number=0):
    return "done"

def durable(number=0):
    ctx = tq.current()
    ctx.compensate("refund", refund.si(ctx.task_id))
    ctx.step("charge", int)
    ctx.wait_for_signal("go")
    return "done"

@app.task(name="refund")
def refund(task_id):
    open(f"refunded-{task_id}", "w").close()

for function in (plain, durable):
    for name in os.environ["NAMES"].split():
        aliases = [f"{function.__name__}.moved_from"] if name == "moved_to" else []
        app.task(name=f"{function.__name__}.{name}", aliases=aliases)(function)
"""
DJANGO_SETTINGS = """
import os
SECRET_KEY = "not a secret"
INSTALLED_APPS = ["tq.integrations.django", "shop"]
TASKS = {"default": {"BACKEND": "tq.integrations.django.Backend"}}
"""
DJANGO_TASKS = """
from django_tasks import task

for name in os.environ["NAMES"].split():
    exec(f"@task\\ndef {name}(number=0): return 'done'")
if "moved_to" in globals():
    moved_from = moved_to
"""
CELERY = """
import os
from celery import Celery

app = Celery(broker=f"tq://{os.environ['TQ_BROKER_ADDR']}")

def plain(number=0):
    return "done"

for name in os.environ["NAMES"].replace("moved_to", "moved_to moved_from").split():
    app.task(name=f"plain.{name}")(plain)
"""
NODE = """
    import { writeFileSync } from "node:fs";
    const app = new tq.App();
    const { DIRECTORY } = process.env;
    const refund = app.task("refund", ({ id }) => writeFileSync(`${DIRECTORY}/refunded-${id}`, ""));
    for (const name of process.env.NAMES.replace("moved_to", "moved_to moved_from").split(" ")) {
      app.task(`plain.${name}`, () => "done");
      app.task(`durable.${name}`, async (_, ctx) => {
        await ctx.compensate("refund", refund.si({ id: ctx.taskId }));
        await ctx.step("charge", () => 0);
        await ctx.waitForSignal("go");
        return "done";
      });
    }
    await app.work();
"""
FILES = {
    "python": {"shop.py": f"import tq\napp = tq.App()\n{NATIVE}"},
    "django": {
        "settings.py": DJANGO_SETTINGS,
        "shop/__init__.py": "",
        "shop/tasks.py": f"from tq.integrations.django import app\n{NATIVE}{DJANGO_TASKS}",
    },
    "celery": {"shop.py": CELERY},
    "node": {},
}


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)


def start_worker(kind, release, directory, address, *flags):
    """Start a worker of the program that `write` has put into `directory`."""
    env = {"NAMES": NAMES[release], "TQ_BROKER_ADDR": address, "DIRECTORY": str(directory)}
    log_path = directory / f"{release}.log"
    if kind == "node":
        return node.start(NODE, log_path, env)
    command = [program("tq-worker"), "shop:app", "--kind", "thread"]
    if kind == "django":
        command = [sys.executable, "-m", "django", "tq_worker", "--settings", "settings"]
    return Process([*command, "--release", release, *flags], log_path=log_path, env=env, directory=directory)
