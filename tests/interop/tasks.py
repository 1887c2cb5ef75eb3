"""The application that the tests' workers serve."""

import json

from tq import App

app = App()


@app.task(name="add")
async def add(a: int, b: int) -> int:
    return a + b


@app.handler("greet")
async def greet(payload: bytes) -> bytes:
    return json.dumps({"greeting": f"hello {json.loads(payload)['name']}"}).encode()
