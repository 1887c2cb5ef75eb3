"""Loads a YAML file, environment variables and flags into one frozen, typed configuration.

    config = load_broker("tq.yaml", os.environ, {"port": "7000"})
    config.broker.port

Flags override the environment (`TQ_` plus the flag's name), which overrides the file. All errors are raised
together as `ConfigProblems`, each with its line and column.
"""

from tq.config.load import load_broker, load_worker
from tq.config.models import (
    AlertsSection,
    ApiKeySection,
    ApiSection,
    AuthSection,
    BackendSection,
    BackupSection,
    BrokerConfig,
    BrokerSection,
    MonitoringSection,
    PersistenceSection,
    RaftSection,
    StackduckSection,
    WorkerConfig,
    WorkerSection,
)
from tq.config.problems import ConfigProblems, Problem
from tq.config.settings import Flag, differences, flags_of
from tq.config.values import Peer

__all__ = [
    "AlertsSection",
    "ApiKeySection",
    "ApiSection",
    "AuthSection",
    "BackendSection",
    "BackupSection",
    "BrokerConfig",
    "BrokerSection",
    "ConfigProblems",
    "Flag",
    "MonitoringSection",
    "Peer",
    "PersistenceSection",
    "Problem",
    "RaftSection",
    "StackduckSection",
    "WorkerConfig",
    "WorkerSection",
    "differences",
    "flags_of",
    "load_broker",
    "load_worker",
]
