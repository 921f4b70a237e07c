"""A worker extension for a default CPU engine. The import of `ranks.py` would keep vLLM from packing the linear layers."""

from typing import Any


class Trainer:
    def probe(self) -> None:
        """A liveness probe does nothing."""

    def negate_embeddings(self: Any) -> None:
        self.get_model().model.embed_tokens.weight.data.neg_()
