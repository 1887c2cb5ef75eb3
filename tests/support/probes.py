"""A node's health and metrics, over HTTP."""

import re

import httpx

from tests.support.waiting import DEADLINE_S, wait_until


class Probes:
    """The HTTP endpoints of one node."""

    def __init__(self, address):
        self._address = address

    def get(self, path):
        return httpx.get(f"http://{self._address}{path}", timeout=DEADLINE_S, trust_env=False)

    def problems(self):
        return self.get("/api/v1/health").json()["problems"]

    def wait_for_problem(self, text):
        wait_until(lambda: any(text in each for each in self.problems()), what=self.problems, every=0.05)

    def wait_until_healthy(self):
        wait_until(lambda: not self.problems(), what=self.problems, every=0.05)

    def metric(self, name):
        return float(re.search(rf"^{name}(?:{{.*}})? (\S+)$", self.get("/metrics").text, re.MULTILINE)[1])
