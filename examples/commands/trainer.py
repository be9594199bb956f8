"""The same model in a loop of one's own: Hugging Face's Trainer as a node of the fleet."""

import sys
from pathlib import Path

import torch
from commands import Commands
from peft import get_peft_model_state_dict, set_peft_model_state_dict
from phrases import read_phrases, tokens
from transformers import Trainer, TrainingArguments

import hetertrain

STEPS = 10


def train(model, driver):
    table = read_phrases(Path(__file__).with_name("commands.csv"))
    phrases = [phrase for phrase in table if phrase["driver"] == driver]
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    settings = TrainingArguments(max_steps=STEPS, remove_unused_columns=False, report_to="none")
    trainer = Trainer(model, settings, tokens, phrases, optimizers=(optimizer, None))
    with hetertrain.join("fleet", get_peft_model_state_dict(model), node=driver) as session:
        for checkpoint in session:
            arrays = {name: torch.from_numpy(a) for name, a in checkpoint.arrays.items()}
            set_peft_model_state_dict(model, arrays)
            trainer.train()
            session.publish(get_peft_model_state_dict(model), examples=len(phrases), steps=STEPS)


if __name__ == "__main__":
    torch.set_num_threads(1)  # Several nodes share this machine.
    if sys.argv[1].endswith(".safetensors"):
        hetertrain.save_initial(get_peft_model_state_dict(Commands().model(None)), sys.argv[1])
    else:
        train(Commands().model(None), sys.argv[1])
