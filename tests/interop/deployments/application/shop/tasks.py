"""The tasks. Each piece of work reports its start and its end."""

import getpass
import importlib.metadata
import mmap
import multiprocessing
import os
import socket
import sqlite3
import subprocess
import tempfile
import time
from pathlib import Path

import tq
from shop.witness import report

app = tq.App()


def work(key, seconds):
    if "SHOP_HAS_BUG" in os.environ:
        raise ModuleNotFoundError("No module named 'payments'")
    report("start", key=key, seconds=seconds)
    time.sleep(seconds)
    report("end", key=key)


@app.task(name="receipt")
def receipt(key):
    work(key, 0.02)


@app.task(name="export")
def export(key, seconds=3):
    work(key, seconds)


@app.task(name="order")
def order(key):
    ctx = tq.current()
    ctx.step("charge", work, f"{key}/charge", 0.02)
    ctx.sleep("pack", "2s")
    ctx.step("ship", work, key, 0.02)


@app.task(name="broken", max_retries=0)
def broken():
    raise RuntimeError("the payment provider is down")


@app.task(name="describe")
def describe():
    """Say what is running this task."""
    return {
        "user": getpass.getuser(),
        "greeting": os.environ.get("GREETING"),
        "reads_the_brokers_key": os.access("/etc/tq/broker.key", os.R_OK),
        **{each.name: each.version for each in importlib.metadata.distributions()},
    }


@app.task(name="ordinary", kind="process", max_retries=0)
def ordinary():
    """Do what a sandbox must allow."""
    import psutil

    with tempfile.TemporaryDirectory() as directory:
        sqlite3.connect(f"{directory}/db").execute("CREATE TABLE orders (id)")
    Path(os.environ["STATE_DIRECTORY"], "kept").write_text("kept")
    with multiprocessing.Pool(1) as pool:
        assert pool.map(abs, [-1]) == [1]
    mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)  # as a JIT compiler does
    subprocess.run(["unshare", "--user", "--net", "true"], check=True)  # as a browser's sandbox does
    socket.create_connection(("localhost", 6379)).close()
    assert psutil.virtual_memory().total and psutil.net_if_addrs()
    return receipt.send("from a task").result(timeout=120) or "all done"
