"""The example of the page on machine learning, with its real model from Hugging Face."""

import re
import sys

import pytest

from lab.builds import cache_directory, run
from lab.processes import TCP_ONLY, Process, broker_address
from tests.support.brokers import start_broker
from tests.support.environments import sdk_environment
from tests.support.paths import ROOT
from tests.support.waiting import wait_until
from tq import App, Client
from tq.app.values.serialization import pack_arguments

PACKAGES = ("onnxruntime", "tokenizers>=1", "huggingface-hub", "numpy")
DOWNLOAD_S = 1_800
PUBLISHED = {
    "This is an example sentence": [0.045927, 0.073282, 0.054007],
    "Each sentence is converted": [0.081881, 0.107602, -0.013242],
}
"""The start of each vector, from the card of Xenova/all-MiniLM-L6-v2, whose runtime differs."""
DAMAGING_APP = """
from tokenizers import Tokenizer
from examples.embeddings import MODEL, app, model

@app.task(name="damage")
def damage():
    encoder, tokenizer = model.get(), Tokenizer.from_pretrained(MODEL)
    tokenizer.truncation = None  # a long text now makes the runtime fail
    encoder.tokenizer = tokenizer.compile()
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    return sdk_environment(tmp_path_factory.mktemp("embeddings") / "env", *PACKAGES)


@pytest.fixture
def address(tmp_path):
    with start_broker(tmp_path / "broker", *TCP_ONLY) as broker:
        yield broker_address(broker)


@pytest.fixture
def embed(address):
    def declaration(text: str) -> list[float]: ...

    app = App(address)
    yield app.task(name="examples.embeddings.embed")(declaration)
    app.close()


@pytest.fixture
def start_worker(environment, address, tmp_path):
    # A copy, so that the worker runs the installed SDK.
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples" / "embeddings.py").write_text((ROOT / "examples" / "embeddings.py").read_text())
    (tmp_path / "damaging.py").write_text(DAMAGING_APP)

    def start(app, *flags):
        command = (environment.program("tq-worker"), app, "--broker-addr", address, *flags)
        env = {"HF_HOME": str(cache_directory() / "huggingface"), "HF_HUB_DISABLE_TELEMETRY": "1"}
        return Process(command, log_path=tmp_path / "worker.log", directory=tmp_path, env=env)

    return start


def loads_of(worker):
    return sorted(re.findall(r"loading the model in process (\d+)", worker.log_path.read_text()))


def test_two_processes_each_load_the_model_once_and_embed_batches(start_worker, embed, address):
    with start_worker("examples.embeddings:app", "--processes", "2", "--concurrency", "1") as worker:

        def both_have_worked():
            texts = 64 * list(PUBLISHED)
            for text, handle in zip(texts, [embed.send(text) for text in texts], strict=True):
                vector = handle.result(DOWNLOAD_S)
                assert len(vector) == 384 and sum(each**2 for each in vector) == pytest.approx(1, abs=1e-4)
                assert vector[:3] == pytest.approx(PUBLISHED[text], abs=0.03)
            return len(loads_of(worker)) > 1

        wait_until(both_have_worked, DOWNLOAD_S)
        output = run(
            sys.executable, "-m", "examples.embeddings", directory=ROOT, env={"TQ_BROKER_ADDR": address}
        )
        similar, unrelated = (float(line.split()[0]) for line in output.splitlines())
        assert similar > 0.5 > 0.2 > unrelated
        assert loads_of(worker) == ["0", "1"]


def test_a_model_that_fails_is_loaded_again_for_the_retry(start_worker, embed, address):
    with start_worker("damaging:app", "--concurrency", "1") as worker:
        with Client(address) as client:
            task_id = client.submit_task("damage", pack_arguments((), {}, of="damage"))
            client.wait_for_result(task_id, timeout=DOWNLOAD_S)
        handle = embed.send(1_000 * "word ")
        assert len(handle.result(DOWNLOAD_S)) == 384
        assert "ONNXRuntimeError" in handle.info().attempts[0].error
        assert loads_of(worker) == ["0", "0"]


def test_the_page_shows_the_code_of_the_example():
    block = re.search(
        r"```python\n(.*?)```", (ROOT / "docs/how-to/machine-learning.md").read_text(), re.DOTALL
    )
    assert block[1] in (ROOT / "examples" / "embeddings.py").read_text()
