"""Runs the application's bootsteps that only set something up, such as signal receivers."""

from __future__ import annotations

from typing import Any

from celery.bootsteps import StartStopStep
from celery.exceptions import ImproperlyConfigured
from celery.utils.imports import symbol_by_name

from tq.integrations.celery.tq_worker.node import Node

_LIFECYCLE_METHODS = ("start", "stop", "close", "terminate", "shutdown", "register_with_event_loop")


def run_bootsteps(node: Node, options: dict[str, Any]) -> list[Any]:
    """Create and include each step, and return them: Celery holds their receivers only by weak references.

    Raises ImproperlyConfigured for an enabled step that needs Celery's worker.
    """
    steps = []
    for step_class in _in_order(node.app.steps["worker"]) + _in_order(node.app.steps["consumer"]):
        try:
            step = step_class(node, **options)
            if methods := _lifecycle_methods(step):
                reason = f"it defines {methods[0]}()" if step.include_if(node) else ""
            else:
                step.include(node)
                reason = "it creates a service" if step in node.steps and step.obj else ""
        except Exception as error:  # noqa: BLE001  most often it uses a part of Celery's worker
            reason = f"it raised {error!r}"
        if reason:
            raise ImproperlyConfigured(
                f"tq-worker cannot run the bootstep {step_class.name}: {reason}; use `celery worker`, or "
                "move its work to receivers of worker_ready, heartbeat_sent and worker_shutdown"
            )
        steps.append(step)
    return steps


def _lifecycle_methods(step: Any) -> list[str]:
    inherited = [None, *vars(StartStopStep).values()]
    return [name for name in _LIFECYCLE_METHODS if getattr(type(step), name, None) not in inherited]


def _in_order(steps: set[Any]) -> list[Any]:
    """Put each step after those that it requires, leaving out Celery's own."""
    seen, ordered = set(), []

    def visit(classes_or_names: Any) -> None:
        for step in sorted(map(symbol_by_name, classes_or_names), key=lambda each: (each.last, each.name)):
            if step not in seen and not step.__module__.startswith("celery.worker."):
                seen.add(step)
                visit(step.requires)
                ordered.append(step)

    visit(steps)
    return ordered
