"""Django support: a `django.tasks` backend, a worker App, `send_on_commit` and a transactional outbox.

Every worker imports this package to find its loader, so Django is imported only when a name is used.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tq import App
    from tq.integrations.django.backend import Backend

    app: App
    """Runs the project's `django.tasks` tasks. Native tasks can be registered on it too."""

__all__ = ["Backend", "app"]


def __getattr__(name: str) -> object:
    if name == "Backend":
        from tq.integrations.django.backend import Backend

        return Backend
    if name == "app":
        from tq.integrations.django.project import shared_app

        return shared_app()
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
