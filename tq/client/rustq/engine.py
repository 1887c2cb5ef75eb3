"""Alias of `tq.integrations.rustq.engine`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.engine import Engine, EngineOptions, NewJob, WorkerEngine, WorkerMetrics

__all__ = ["Engine", "EngineOptions", "NewJob", "WorkerEngine", "WorkerMetrics"]
