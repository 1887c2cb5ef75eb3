"""Sentence embeddings from a small ONNX model, computed in batches.

pip install onnxruntime "tokenizers>=1" huggingface-hub numpy
tq-broker --host 127.0.0.1 &
tq-worker examples.embeddings:app --processes 2 &
python -m examples.embeddings

The model is sentence-transformers/all-MiniLM-L6-v2 in Xenova's ONNX conversion, both under the Apache
License 2.0. The worker downloads it from Hugging Face at first use (90 MB).
"""

import logging
import os
from collections.abc import Iterator

from tq import App

MODEL = "Xenova/all-MiniLM-L6-v2"
TOKENS_MAX = 256

app = App()


class Encoder:
    """It imports its libraries itself, so that a program that only sends tasks does not need them."""

    def __init__(self, device: int) -> None:
        import onnxruntime
        from huggingface_hub import hf_hub_download
        from tokenizers import Padding, Tokenizer, Truncation

        tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
        tokenizer.truncation, tokenizer.padding = Truncation(TOKENS_MAX), Padding()
        self.tokenizer = tokenizer.compile()
        has_gpu = "CUDAExecutionProvider" in onnxruntime.get_available_providers()
        provider = ("CUDAExecutionProvider", {"device_id": device}) if has_gpu else "CPUExecutionProvider"
        weights = hf_hub_download(MODEL, "onnx/model.onnx")
        self.session = onnxruntime.InferenceSession(weights, providers=[provider])

    def encode(self, texts: list[str]) -> list[list[float]]:
        """Return the mean of each text's token vectors, scaled to a length of 1."""
        import numpy as np

        encodings = self.tokenizer.encode_batch(texts)
        ids = np.array([each.ids for each in encodings], dtype=np.int64)
        mask = np.array([each.attention_mask for each in encodings], dtype=np.int64)
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        sums = (self.session.run(None, inputs)[0] * mask[:, :, None]).sum(axis=1)
        return list((sums / np.linalg.norm(sums, axis=1, keepdims=True)).tolist())


@app.resource
def model() -> Iterator[Encoder]:
    index = int(os.environ.get("TQ_PROCESS_INDEX", "0"))
    logging.getLogger(__name__).info("loading the model in process %d", index)
    yield Encoder(device=index)


@app.batch(size=32, wait="50ms", timeout="30s")
def embed(texts: list[str]) -> list[list[float]]:
    encoder = model.get()
    try:
        return encoder.encode(texts)
    except Exception as error:
        if type(error).__module__.startswith("onnxruntime"):  # the runtime has failed, not the input
            model.reset()
        raise


if __name__ == "__main__":
    sentences = ["A cat sits on the mat.", "A kitten rests on a rug.", "Interest rates rose in March."]
    handles = [embed.send(each) for each in sentences]
    first, *others = (handle.result(timeout=600) for handle in handles)
    for sentence, vector in zip(sentences[1:], others, strict=True):
        print(f"{sum(a * b for a, b in zip(first, vector, strict=True)):5.2f}  {sentence}")
