"""Alias of `tq.app.app`, kept for programs written against 0.1.0."""

from tq.app.app import DEFAULT_BROKER, App, Decorator, Dialing, Hook, Lifespan, Middleware

__all__ = ["App", "DEFAULT_BROKER", "Decorator", "Dialing", "Hook", "Lifespan", "Middleware"]
