"""Runs the model's programs on TypeScript workers. `interpreter.mjs` has their tasks."""

import json
from contextlib import suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

from lab.processes import Process
from tests.conformance.node import node
from tests.model.programs import Generator, Program
from tests.model.real_world import EventFile, Run
from tq import App, Retry

NEAREST_OPTION = {
    ("signal", "select"): "a",
    ("signal", "poll"): "timeout",
    ("call", "stream"): "plain",
    ("call", "stream flaky"): "plain",
    ("fallback", "stream"): "call",
    ("emit", "paced"): "",
}
"""TypeScript has no `select`, `poll_signal` or `stream=True`, and a paced value there belongs to a step."""


@App().external(max_retries=20, retry=Retry("fixed", base=0.002))
def root(seed): ...


class TypeScriptWorkers:
    """Each run first asks this process for its program, which also closes the task's earlier runs."""

    processes = 2

    def __init__(self, directory, client, stack):
        self._directory, self._client = directory, client
        self._server = stack.enter_context(
            ThreadingHTTPServer(("127.0.0.1", 0), partial(_Handler, self._begin))
        )
        Thread(target=self._server.serve_forever).start()
        stack.callback(self._server.shutdown)

    def program(self, seed):
        return Program(with_nearest_calls(Generator(seed).program().body))

    def start(self, name, address, env):
        env = env | {"MODEL_URL": f"http://127.0.0.1:{self._server.server_port}"}
        command = [node(), str(Path(__file__).with_name("interpreter.mjs"))]
        return Process(command, log_path=self._directory / f"{name}.log", env=env)

    def root(self, seed, program):
        return root.s(seed)

    def _begin(self, seed, task_id, token, task_type):
        events = EventFile(self._directory, seed)
        events.begin_run(self._client, Run(task_id, token), task_type)
        failed = [each.path for each in events.read().record.ledger if each.has_failed]
        return {"body": self.program(seed).body, "failed": failed}


class _Handler(BaseHTTPRequestHandler):
    def __init__(self, answer, *arguments):
        self._answer = answer
        super().__init__(*arguments)

    def do_POST(self):
        reply = json.dumps(self._answer(*json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
        with suppress(ConnectionError):  # the worker has been killed
            self.send_response(200)
            self.end_headers()
            self.wfile.write(reply.encode())

    def log_message(self, *_):
        """Requests are not worth a line each."""


def with_nearest_calls(block):
    return tuple(
        each._replace(
            option=NEAREST_OPTION.get((each.kind, each.option), each.option),
            blocks=tuple(map(with_nearest_calls, each.blocks)),
        )
        for each in block
    )
