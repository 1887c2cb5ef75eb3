"""Runs the job as the web server would, and writes its result and log to the file named by the argument."""

import json
import sys
import threading
from pathlib import Path

import nautobot

nautobot.setup()

from nautobot.extras.models import Job, JobResult  # noqa: E402
from nautobot.users.models import User  # noqa: E402

job = Job.objects.get(job_class_name="Greet")
job.enabled = True
job.save()
user, _ = User.objects.get_or_create(username="operator", is_superuser=True)
result = JobResult.enqueue_job(job, user, job_kwargs={"site": "ams1"})
while result.status not in ("SUCCESS", "FAILURE"):
    threading.Event().wait(0.2)
    result.refresh_from_db()
log = result.job_log_entries.order_by("created").values_list("log_level", "grouping", "message")
seen = {"status": result.status, "result": result.result, "traceback": result.traceback, "log": list(log)}
Path(sys.argv[1]).write_text(json.dumps(seen))
