"""The Apps that a project's settings describe."""

import threading
from pkgutil import resolve_name
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from tq import App, BadRequest, Encryption, Offload
from tq.integrations.broker_url import parse_broker_url
from tq.integrations.django.app_backend import AppBackend
from tq.model.parameters import Parameters

SHARED_APP_PATH = "tq.integrations.django:app"

_lock = threading.RLock()
_shared: SharedApp | None = None
_apps_by_url: dict[str | None, App] = {}


class SharedApp(App):
    """The type of `tq.integrations.django.app`."""

    def declared_parameters(self) -> dict[str, Parameters]:
        """Return the parameter names of each task, including the Django tasks of all loaded modules.

        Those include every `tasks.py`.
        """
        if not _tq_backends():
            return super().declared_parameters()
        from tq.integrations.django.runner import loaded_parameters

        return loaded_parameters() | super().declared_parameters()


def app_path() -> str:
    """Return the MODULE:APP that `manage.py tq_worker` serves and whose broker the relay submits to."""
    return str(getattr(settings, "TQ_APP", SHARED_APP_PATH))


def project_app() -> App:
    """Import the App at `app_path()`. Raises ImproperlyConfigured."""
    path = app_path()
    try:
        found = resolve_name(path if ":" in path else f"{path}:app")
    except (ImportError, AttributeError, ValueError) as error:
        raise ImproperlyConfigured(f"TQ_APP is {path!r}, which cannot be imported: {error}") from error
    if not isinstance(found, App):
        raise ImproperlyConfigured(f"TQ_APP is {path!r}, which is a {type(found).__name__}, not a tq.App")
    return found


def shared_app() -> App:
    """Return `tq.integrations.django.app`, which uses the broker of the first tq backend in TASKS."""
    global _shared
    if _shared is not None:
        return _shared
    # Imports stay outside the lock: a thread that holds a module's import lock may be waiting for it.
    backends = _tq_backends()
    urls = [params.get("OPTIONS", {}).get("URL") for params in backends]
    app = SharedApp(**_connection(urls[0] if urls else None), **_value_settings(), **_deploy_settings())
    if backends:
        from tq.integrations.django.results import find_task
        from tq.integrations.django.runner import run_task
        from tq.integrations.django.unknown_tasks import UnknownTasks

        app._decline = UnknownTasks(find_task).decline
        app.fallback(queues=[queue for params in backends for queue in params.get("QUEUES", ())])(run_task)
    with _lock:
        if _shared is None:
            # With several brokers, a worker's --broker-addr must not redirect another backend's tasks.
            if len(set(urls)) == 1:
                _apps_by_url[urls[0]] = app
            _shared = app
        return _shared


def local_broker_address() -> str | None:
    """Return the address in the first tq backend's URL, if that names just one, on this machine."""
    url = next((params.get("OPTIONS", {}).get("URL") for params in _tq_backends()), None)
    match _connection(url).get("broker_addr"):
        case (str(address),) if address.rpartition(":")[0] in ("127.0.0.1", "localhost"):
            return address
    return None


def app_for(url: str | None) -> App:
    """Return the process's App for a backend's URL. Backends are created per thread and per task."""
    shared_app()
    with _lock:
        if url not in _apps_by_url:
            _apps_by_url[url] = App(**_connection(url), **_value_settings())
        return _apps_by_url[url]


def _tq_backends() -> list[dict[str, Any]]:
    """Return the entries of TASKS that use tq, `default` first."""
    entries = sorted(getattr(settings, "TASKS", {}).items(), key=lambda entry: entry[0] != "default")
    return [params for _, params in entries if issubclass(import_string(params["BACKEND"]), AppBackend)]


def _value_settings() -> dict[str, Any]:
    found = {}
    for name, cls in (("TQ_ENCRYPTION", Encryption), ("TQ_OFFLOAD", Offload)):
        value = found[cls.__name__.lower()] = getattr(settings, name, None)
        if value is not None and not isinstance(value, cls):
            raise ImproperlyConfigured(f"{name} is a {type(value).__name__}, not a tq.{cls.__name__}")
    return found


def _deploy_settings() -> dict[str, Any]:
    found = {}
    for option, choices in (("replay", ("strict", "lenient")), ("on_exhausted", ("park", "dead_letter"))):
        name = f"TQ_{option.upper()}"
        if (value := getattr(settings, name, None)) in choices:
            found[option] = value
        elif value is not None:
            raise ImproperlyConfigured(f"{name} is {value!r:.80}; use {' or '.join(map(repr, choices))}")
    return found


def _connection(url: str | None) -> dict[str, Any]:
    if not url:
        return {}
    try:
        parsed = parse_broker_url(url)
    except BadRequest as error:
        raise ImproperlyConfigured(f"URL in TASKS: {error.text}") from None
    return {"broker_addr": parsed.addresses, "api_key": parsed.api_key, "tls": parsed.tls}
