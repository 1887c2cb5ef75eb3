"""The App of a site's workers. It runs as a copy in the site's directory."""

from __future__ import annotations

import importlib
import json
import os
from pathlib import Path
from types import SimpleNamespace

import tq
from tests.differential.journal import Journal

directory = Path(__file__).parent
store = os.environ.get("STORE_URL")
app = tq.App(offload=tq.Offload(store) if store else None)

for values in json.loads((directory / "scenarios.json").read_text()):
    scenario = SimpleNamespace(**values)
    importlib.import_module("tasks").register(app, scenario, Journal(directory, scenario))
