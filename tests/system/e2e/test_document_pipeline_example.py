"""The commands of docs/how-to/reference-application.md, which run the service and use it."""

import json
import sys
from contextlib import ExitStack

import httpx
import pytest

from examples.document_pipeline.__main__ import main
from lab.ports import ReservedPort
from lab.processes import READY_SECONDS_MAX, Process
from tests.support.paths import ROOT
from tests.support.waiting import wait_until


def test_one_command_runs_the_service_on_sqlite(tmp_path, capsys):
    (tmp_path / "report.txt").write_text("broker queue\fworker queue\f")
    with ExitStack() as stack:
        web, vendor, broker = (stack.enter_context(ReservedPort()).number for _ in range(3))
        command = [sys.executable, "-m", "examples.document_pipeline", f"--port={web}", "serve"]
        env = {"PYTHONPATH": str(ROOT), "TQ_BROKER_ADDR": f"127.0.0.1:{broker}", "TQ_REST_PORT": "0"}
        env["DATABASE_URL"] = "sqlite:///documents.db"
        log = tmp_path / "serve.log"
        service = stack.enter_context(
            Process([*command, f"--vendor-port={vendor}"], log_path=log, env=env, directory=tmp_path)
        )

        def run(*arguments):
            main([f"--port={web}", *arguments])
            return capsys.readouterr().out.strip()

        def is_ready():
            return all(text in log.read_text() for text in ("Uvicorn running", "dashboard at"))

        def publish_unless_declined():
            document_id = run("start", str(tmp_path / "report.txt"))
            wait_until(lambda: '"received"' not in run("show", document_id), every=0.2)
            if '"declined"' in run("show", document_id):
                return None
            run("extend", document_id)
            run("approve", document_id)
            wait_until(lambda: '"published"' in run("show", document_id), every=0.2)
            return document_id

        wait_until(is_ready, READY_SECONDS_MAX, what=service.log_tail, every=0.1)
        document_id = wait_until(publish_unless_declined, 240, what=service.log_tail)

        assert json.loads(run("show", document_id))["index"]["queue"] == [1, 2]
        ledger = httpx.get(f"http://127.0.0.1:{vendor}/ledger", timeout=60).json()
        assert [entry["key"] for entry in ledger if entry["outcome"] == "charged"] == [f"{document_id}/0"]
        assert service.stop() == 0
        with pytest.raises(SystemExit, match="no reply on port"):
            run("show", document_id)
