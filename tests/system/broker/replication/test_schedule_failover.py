"""Schedules on three broker processes whose leader is killed repeatedly."""

from contextlib import ExitStack
from datetime import timedelta

from tests.support.brokers import start_cluster
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client, Task

SCHEDULES, DUE_TIMES, KILLS = 50, 20, 3


def test_1000_due_times_give_1000_tasks_across_leader_kills(tmp_path):
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        client = stack.enter_context(Client(brokers.addresses, timeout=DEADLINE_S))
        names = [f"s{number}" for number in range(SCHEDULES)]
        for name in names:
            client.schedules.set(name, Task(name), every="1s", missed="all")
        first = {name: first_due_time(client, name) for name in names}

        for _ in range(KILLS):
            count = client.list_tasks(limit=1).total
            wait_until(lambda count=count: client.list_tasks(limit=1).total > count, every=0.02)
            leader = brokers.wait_for_leader()
            brokers.kill(leader)
            brokers.restart(leader)

        end = max(first.values()) + timedelta(seconds=DUE_TIMES)
        wait_until(lambda: all(each.next_run_at > end for each in client.schedules.list()), every=0.5)
        for name in names:
            last = client.schedules.pause(name).last_run_at
            found = due_times(client, name)
            assert len(found) >= DUE_TIMES and found[-1] == last
            assert found == [first[name] + timedelta(seconds=second) for second in range(len(found))]


def first_due_time(client, name):
    return wait_until(lambda: due_times(client, name), every=0.1)[0]


def due_times(client, name):
    return sorted(task.schedule_at for task in client.list_tasks(task_type=name, limit=1_000).tasks)
