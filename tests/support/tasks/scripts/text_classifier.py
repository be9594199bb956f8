"""In the style of Hugging Face's GLUE script without its Trainer: Accelerate prepares the model,
the optimiser, the loaders and the scheduler, and decides when accumulated gradients are applied.
"""

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
from torchmetrics.classification import MulticlassAccuracy
from transformers import BertConfig, BertForSequenceClassification, get_scheduler

from hetertrain import Task
from tests.support.tasks.scripts.data import CLASSES, VOCABULARY, sentences


class TextClassifier(Task):
    headline_metric, headline_direction = "loss", "min"

    def __init__(self):
        self.accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
        self.train_set, self.val_set = sentences("train", 1000), sentences("val", 300)
        self.val_loader = self.accelerator.prepare(DataLoader(self.val_set, batch_size=128))
        self.metric = MulticlassAccuracy(CLASSES, average="micro")

    def model(self, _node):
        config = BertConfig(
            vocab_size=VOCABULARY,
            hidden_size=16,
            num_hidden_layers=1,
            num_attention_heads=2,
            intermediate_size=16,
            max_position_embeddings=8,
            initializer_range=0.1,
            num_labels=CLASSES,
        )
        return self.accelerator.prepare(BertForSequenceClassification(config))

    def train_batches(self, _node):
        return self.accelerator.prepare(DataLoader(self.train_set, batch_size=16, shuffle=True))

    def examples(self, _node):
        return len(self.train_set)

    def optimizer(self, model):
        optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
        scheduler = get_scheduler("linear", optimizer, num_warmup_steps=30, num_training_steps=320)
        optimizer, self.lr_scheduler = self.accelerator.prepare(optimizer, scheduler)
        return optimizer

    def loss(self, model, batch):
        return model(**batch).loss

    def local_step(self, model, optimizer, batches, _step):
        model.train()
        for batch in batches:
            with self.accelerator.accumulate(model):
                loss = self.loss(model, batch)
                self.accelerator.backward(loss)
                optimizer.step()
                self.lr_scheduler.step()
                optimizer.zero_grad()
            if self.accelerator.sync_gradients:
                break
        return loss

    def evaluate(self, model, _node):
        model.eval()
        total = 0.0
        for batch in self.val_loader:
            with torch.no_grad():
                outputs = model(**batch)
            total += outputs.loss.item() * len(batch["labels"])
            pair = outputs.logits.argmax(-1), batch["labels"]
            self.metric.update(*self.accelerator.gather_for_metrics(pair))
        accuracy = self.metric.compute()
        self.metric.reset()  # Hugging Face's metrics do this in ``compute``.
        return {"loss": total / len(self.val_set), "accuracy": accuracy}

    def inputs(self):
        batch = next(iter(self.val_loader))
        return {name: batch[name] for name in ("input_ids", "attention_mask")}
