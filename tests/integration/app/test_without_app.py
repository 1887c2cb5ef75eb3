"""A program that has no App."""

import os
import subprocess
import sys


def test_empty_group_is_sent_to_the_broker_of_the_environment(tq_broker):
    program = "from tq import group; print(group().send().result(timeout=30))"

    printed = subprocess.check_output(
        [sys.executable, "-c", program], env=os.environ | {"TQ_BROKER_ADDR": tq_broker.address}, timeout=60
    )

    assert printed == b"[]\n"
