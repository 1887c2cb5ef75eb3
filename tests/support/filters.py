"""Generates tasks and filters, and says independently of the broker which tasks a filter matches."""

from typing import NamedTuple

import msgpack

from tq.model.ids import new_id
from tq.model.task import FlowSpec, TaskSpec

KEYS = ("acme", "acme2", "Acme", "a=b", "<b>[red]'x\"")
VALUES = ("acme", "acme2", 7, "7", 70, True, "")
FILTERS = {
    "task_type": ("echo", "echo.more"),
    "queue": ("mail", "mail2"),
    "key": KEYS,
    "argument": (
        "tenant=acme",
        'tenant="acme"',
        "tenant='7'",
        "tenant=7",
        "tenant=true",
        "tenant=",
        "other=7",
    ),
    "metadata": ("plan", "plan=gold", "plan=gol"),
}
_MEANT = {"acme": ("acme",), "7": (7, "7"), "true": (True,), "": ("",)}


class Sent(NamedTuple):
    spec: TaskSpec
    key: str
    tenant: object

    def matches(self, filters):
        spec = self.spec
        name, _, text = filters.get("argument", "").partition("=")
        meant = [(type(each), each) for each in _MEANT.get(text.strip("'\""), ())]
        found = {
            "task_type": filters.get("task_type") == spec.task_type,
            "queue": filters.get("queue") == spec.queue,
            "key": filters.get("key") == self.key,
            "argument": name == "tenant" and (type(self.tenant), self.tenant) in meant,
            "metadata": any(filters.get("metadata") in (k, f"{k}={v}") for k, v in spec.metadata.items()),
        }
        return all(found[name] for name in filters)


def random_task(rng):
    key, tenant = rng.choice(("", *KEYS)), rng.choice(VALUES)
    flow = rng.choice(
        (
            FlowSpec(fair_key=key),
            FlowSpec(1_000, key),
            FlowSpec(rate_count=9_000, rate_burst=9_000, rate_key=key),
        )
    )
    spec = TaskSpec(
        new_id(),
        rng.choice(FILTERS["task_type"]),
        msgpack.packb([[], {"tenant": tenant}]),
        rng.choice(FILTERS["queue"]),
        metadata=rng.choice(({}, {"plan": "gold"}, {"plan": "golden"})),
        flow=flow if key else None,
    )
    return Sent(spec, key, tenant)


def random_filters(rng):
    return {name: rng.choice(FILTERS[name]) for name in rng.sample(sorted(FILTERS), rng.choice((1, 1, 2, 3)))}
