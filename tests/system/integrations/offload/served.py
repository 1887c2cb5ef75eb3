"""The App of a worker."""

import os

from tests.system.integrations.offload.tasks import make_app

app, _ = make_app(None, os.environ["STORE_URL"], os.environ["MODE"])
