"""The `tq.worker.loaders` entry point: sets Django up in a worker and in each of its children."""

import logging
import os
import sys
from collections.abc import Callable
from functools import partial

from tq import App

SETTINGS_VARIABLE = "DJANGO_SETTINGS_MODULE"

log = logging.getLogger("tq.django")


def load(import_target: Callable[[], object]) -> object:
    """Import the App. If it uses Django, also import every `tasks.py` and add connection cleanup.

    The import is tried before `django.setup()`, because the module may prepare the environment and call that
    itself.
    """
    try:
        found = import_target()
    except Exception as error:
        if not _needs_setup(error):
            raise
    else:
        return _complete(found) if isinstance(found, App) else found
    _set_up()
    found = import_target()
    return _integrate(found) if isinstance(found, App) else found


def _complete(app: App) -> App:
    """Do the Django set-up for an App whose import succeeded without `django.setup()`."""
    if "django" not in sys.modules and not os.environ.get(SETTINGS_VARIABLE):
        return app
    try:
        from django.apps import apps
        from django.conf import settings

        if not (settings.configured or os.environ.get(SETTINGS_VARIABLE)):
            return app
        is_listed = any(name.startswith("tq.integrations.django") for name in settings.INSTALLED_APPS)
    except Exception as error:  # noqa: BLE001  the App imported, so it may not need Django at all
        log.warning("%s is set, but Django was not set up: %r", SETTINGS_VARIABLE, error)
        return app
    if not apps.ready:
        _set_up()
    elif not is_listed and not _is_shared(app):
        # The program set Django up and chose its task modules. Its async tasks also keep their one shared
        # connection: one each could exceed the database's limit.
        from tq.integrations.django.connections import clean_connections

        app._sync_middleware.insert(0, clean_connections)
        return _apply_settings(app)
    return _integrate(app)


def _is_shared(app: App) -> bool:
    from tq.integrations.django.project import SharedApp

    return isinstance(app, SharedApp)


def _needs_setup(error: Exception) -> bool:
    """Whether the import failed because it reached a model before Django was set up."""
    exceptions = sys.modules.get("django.core.exceptions")
    return exceptions is not None and isinstance(error, exceptions.AppRegistryNotReady)


def _set_up() -> None:
    import django

    django.setup()


def _integrate(app: App) -> App:
    from django.db import connections
    from django.utils.module_loading import autodiscover_modules

    from tq.integrations.django.connections import clean_connections, clean_connections_async

    autodiscover_modules("tasks")
    connections.close_all()  # opened by queries at import
    if clean_connections not in app._sync_middleware:
        # Outermost, because the application's middleware may use the database too.
        app._sync_middleware.insert(0, clean_connections)
        app._async_middleware.insert(0, clean_connections_async)
    return _apply_settings(app)


def _apply_settings(app: App) -> App:
    from django.conf import settings

    from tq.integrations.django.worker_settings import default_concurrency, sqlite_problems

    app._default_concurrency = default_concurrency(getattr(settings, "TQ_CONCURRENCY", None))
    app._settings_check = partial(sqlite_problems, settings.DATABASES)
    return app
