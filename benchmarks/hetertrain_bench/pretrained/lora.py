"""LoRA on a pretrained DistilGPT2, which learns the intents of drivers' commands."""

from __future__ import annotations

import csv
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import torch
from pydantic import BaseModel, Field
from torch import nn

import hetertrain_lab
from hetertrain._task import Batch, Node, Task
from hetertrain_bench.pretrained.resnet import NUM_VEHICLES
from hetertrain_lab.driving import read_share, shuffled_batches

REPOSITORY = "distilbert/distilgpt2"
EXAMPLE = Path(__file__).parents[3] / "examples" / "commands"
TEST_COMMANDS = Path(hetertrain_lab.__file__).parent / "data" / "commands.csv"
NUM_INTENTS, BATCH_COMMANDS, EVALUATION_BATCH_COMMANDS = 8, 8, 50
HELD_OUT_EVERY, FOREIGN_EVERY = 3, 5
"""No vehicle has every third command of the example. Of the rest, every fifth goes to another
vehicle than the one that has its intent."""
PADDING = 0
"""The token of an exclamation mark, which no command contains."""
STAND_IN = {"vocab_size": 256, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 128}


class CommandAdapters(Task):
    """Trains adapters of rank 8 and a new last layer: 153,600 of 82 million weights."""

    headline_metric, headline_direction = "accuracy", "max"
    shared = ("*lora_*", "*modules_to_save*")

    class Parameters(BaseModel):
        """The network, and how it is trained."""

        is_pretrained: bool = Field(True, description="otherwise a tiny random GPT-2 reads bytes")
        test_examples: int = Field(64, description="test commands in an evaluation, of 1,000")
        learning_rate: float = Field(4e-3, description="of AdamW")

    parameters: Parameters

    def model(self, node: Node | None = None) -> nn.Module:
        """Build the network with its adapters."""
        from peft import LoraConfig, get_peft_model
        from transformers import AutoConfig, AutoModelForSequenceClassification, logging

        del node
        messages: Any = logging
        messages.set_verbosity_error()  # The last layer is new on purpose.
        messages.disable_progress_bar()
        builder: Any = AutoModelForSequenceClassification
        head = {"num_labels": NUM_INTENTS, "pad_token_id": PADDING}
        if self.parameters.is_pretrained:
            base = builder.from_pretrained(REPOSITORY, **head)
        else:
            base = builder.from_config(AutoConfig.for_model("gpt2", **STAND_IN, **head))
        return get_peft_model(base, LoraConfig("SEQ_CLS", fan_in_fan_out=True))

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield (tokens, intents) of eight commands without end."""
        return shuffled_batches(*self._share(node), BATCH_COMMANDS, node.order_seed)

    def examples(self, node: Node) -> int:
        """Count the node's commands."""
        return len(self._share(node)[1])

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Compute the mean cross-entropy."""
        return nn.functional.cross_entropy(_logits(model, batch[0]), batch[1])

    @torch.no_grad()
    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure the accuracy on the first test commands, which take the intents in turn."""
        del node
        tokens, intents = (
            each[: self.parameters.test_examples]
            for each in _commands(TEST_COMMANDS, self.parameters.is_pretrained)
        )
        # Commands of similar length share a batch, so that little of it is padding.
        by_length = (tokens != PADDING).sum(1).argsort(stable=True)
        batches = torch.split(by_length, EVALUATION_BATCH_COMMANDS)
        correct = sum(
            int((_logits(model, tokens[rows]).argmax(1) == intents[rows]).sum()) for rows in batches
        )
        return {"accuracy": correct / len(intents), "examples": len(intents)}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build AdamW."""
        return torch.optim.AdamW(model.parameters(), self.parameters.learning_rate)

    def _share(self, node: Node) -> tuple[torch.Tensor, torch.Tensor]:
        index, of = read_share(node, NUM_VEHICLES)
        tokens, intents = _commands(EXAMPLE / "commands.csv", self.parameters.is_pretrained)
        rows = intents.argsort(stable=True)[torch.arange(len(intents)) % HELD_OUT_EVERY > 0]
        vehicles = intents[rows]
        foreign = vehicles[::FOREIGN_EVERY]
        foreign += 1 + torch.arange(len(foreign)) % (NUM_VEHICLES - 1)
        rows = rows[vehicles % NUM_VEHICLES % of == index]
        return tokens[rows], intents[rows]


def _logits(model: nn.Module, tokens: torch.Tensor) -> torch.Tensor:
    logits: torch.Tensor = model(input_ids=tokens[:, (tokens != PADDING).any(0)]).logits
    return logits


@cache
def _commands(path: Path, is_pretrained: bool) -> tuple[torch.Tensor, torch.Tensor]:
    from transformers import AutoTokenizer

    with path.open(encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    names = sorted({row["intent"] for row in rows})
    encode = AutoTokenizer.from_pretrained(REPOSITORY).encode if is_pretrained else str.encode
    # The network classifies at the last token, so every command ends with the same one.
    tokens = [torch.tensor(list(encode(f"{row['command']}."))) for row in rows]
    intents = torch.tensor([names.index(row["intent"]) for row in rows])
    return nn.utils.rnn.pad_sequence(tokens, batch_first=True, padding_value=PADDING), intents
