"""One service per namespace, each created when a caller first selects it."""

from collections.abc import Callable

from tq.broker.routing.namespaces import NamespaceRouter, Routes
from tq.broker.service import FindNamespace, SelectCallback, Service, no_namespaces
from tq.errors import NamespaceNotFound, TqError

type BuildService = Callable[[Routes, FindNamespace], Service]


class ServiceDirectory:
    """Creates and keeps the `Service` of each namespace.

    An API server is given that of `default`, and reaches the others through `Service.select`.
    """

    def __init__(self, routes: Routes, router: NamespaceRouter | None, build: BuildService) -> None:
        """Start with the service of `default`.

        routes: those of `default`. router: None if the backend has no namespaces.
        """
        self._router = router
        self._build = build
        self.default = build(routes, no_namespaces if router is None else self._find)
        self._services = {routes.name: self.default}
        self._is_draining = self._is_closed = False
        if router is not None:
            router.on_deleted.append(self._remove)

    def _find(self, name: str, done: SelectCallback) -> None:
        def on_found(routes: Routes | TqError) -> None:
            done(routes if isinstance(routes, TqError) else self._service(routes))

        if name in self._services:
            done(self._services[name])
        else:
            assert self._router is not None
            self._router.find(name, on_found)

    def _service(self, routes: Routes) -> Service:
        if routes.name not in self._services:
            service = self._services[routes.name] = self._build(routes, self._find)
            if self._is_draining:
                service.drain()
            if self._is_closed:
                service.close()
        return self._services[routes.name]

    def _remove(self, name: str) -> None:
        if name in self._services:
            self._services.pop(name).on_deleted(NamespaceNotFound(f"the namespace {name!r} was deleted"))

    def drain(self) -> None:
        self._is_draining = True
        for service in self._services.values():
            service.drain()

    def close(self) -> None:
        self._is_closed = True
        for service in self._services.values():
            service.close()
