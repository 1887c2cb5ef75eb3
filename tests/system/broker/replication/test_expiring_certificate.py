"""A leader whose certificate is about to expire hands over, but only to a node with a better one."""

import os
import signal
import ssl
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import trustme

from lab.processes import start_worker, wait_until
from tests.support.brokers import start_cluster
from tests.support.waiting import DEADLINE_S
from tq import Client

NODES = ("n1", "n2", "n3")


def test_new_programs_are_served_once_any_node_has_a_valid_certificate(tmp_path, linux):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")

    def issue(node, days):
        expiry = datetime.now(UTC) + timedelta(days=days)
        certificate = authority.issue_cert(f"127.0.3.{node[1]}", not_after=expiry)
        certificate.private_key_and_cert_chain_pem.write_to_path(tmp_path / f"{node}.pem")

    def with_tls(node):
        path = str(tmp_path / f"{node}.pem")
        return {"api": {"enable_tls": True, "tls_cert_path": path, "tls_key_path": path}}

    def handovers():
        return [
            line["message"] for each in brokers.processes.values() for line in each.events("leads instead")
        ]

    for node in NODES:
        issue(node, days=-1)
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack, sections=with_tls, election_ms=1000)
        renewed = brokers.followers()[-1]
        issue(renewed, days=90)
        os.kill(brokers.processes[renewed].pid, signal.SIGHUP)
        wait_until(lambda: brokers.leader() == renewed, DEADLINE_S, what=lambda: f"{renewed} does not lead")

        # The first listed node has a bad certificate.
        env = {"TQ_TLS_CA": str(tmp_path / "ca.pem")}
        stack.enter_context(start_worker(tmp_path, brokers.addresses, env=env)).wait_for_event("ready")
        with Client(brokers.addresses, tls=ssl.create_default_context(cafile=tmp_path / "ca.pem")) as client:
            assert client.wait_for_result(client.submit_task("echo", b"hello"), DEADLINE_S) == b"hello"
        assert all(f"so {renewed} leads" in each for each in handovers())
