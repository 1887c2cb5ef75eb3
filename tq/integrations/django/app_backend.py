"""Lets the modules that `backend` imports recognize a backend of tq."""

from abc import ABCMeta, abstractmethod

from tq import App


class AppBackend(metaclass=ABCMeta):  # with ABC as its base, no subclass could name ABC first
    """A backend for Django's tasks that stores them through an App."""

    @property
    @abstractmethod
    def app(self) -> App: ...
