"""In the style of PyTorch's word language model: time as the first axis, a carried hidden state,
tied weights, updates by hand, and a rate that falls when an epoch brings no gain.
"""

import math

import torch
from torch import nn

from hetertrain import Task
from tests.support.tasks.scripts.data import VOCABULARY, corpus

WIDTH, COLUMNS, BPTT = 24, 20, 5


def chunks(tokens):
    data = tokens.view(COLUMNS, -1).t().contiguous()
    pairs = zip(data[:-1].split(BPTT), data[1:].split(BPTT), strict=True)
    return [(words, targets.reshape(-1)) for words, targets in pairs]


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder, self.drop = nn.Embedding(VOCABULARY, WIDTH), nn.Dropout(0.1)
        self.rnn, self.decoder = nn.LSTM(WIDTH, WIDTH), nn.Linear(WIDTH, VOCABULARY)
        self.decoder.weight = self.encoder.weight
        nn.init.uniform_(self.encoder.weight, -0.5, 0.5)

    def forward(self, words, hidden):
        output, hidden = self.rnn(self.drop(self.encoder(words)), hidden)
        return self.decoder(self.drop(output)).view(-1, VOCABULARY).log_softmax(1), hidden


def init_hidden():
    return torch.zeros(1, COLUMNS, WIDTH), torch.zeros(1, COLUMNS, WIDTH)


class WordModel(Task):
    headline_metric, headline_direction = "loss", "min"

    def __init__(self):
        self.train_data = chunks(corpus("train", 6020))
        self.val_data = chunks(corpus("val", 1020))
        self.lr, self.best_loss, self.batch_index = 5.0, math.inf, 0
        self.hidden = init_hidden()

    def model(self, _node):
        return Recurrent()

    def train_batches(self, _node):
        return self.train_data

    def examples(self, _node):
        return len(self.train_data) * COLUMNS

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), self.lr)  # It is required, and never stepped.

    def loss(self, model, batch):
        output, self.hidden = model(batch[0], tuple(each.detach() for each in self.hidden))
        return nn.functional.nll_loss(output, batch[1])

    def local_step(self, model, _optimizer, batches, _step):
        if self.batch_index == 0:
            model.train()
            self.hidden = init_hidden()
        model.zero_grad()
        loss = self.loss(model, next(batches))
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.25)
        for p in model.parameters():
            p.data.add_(p.grad, alpha=-self.lr)
        self.batch_index = (self.batch_index + 1) % len(self.train_data)
        if self.batch_index == 0:
            val_loss = self.evaluate(model, None)["loss"]
            if val_loss < self.best_loss:
                self.best_loss = val_loss
            else:
                self.lr /= 4
        return loss.item()

    def evaluate(self, model, _node):
        model.eval()
        loss, hidden = 0.0, init_hidden()
        with torch.no_grad():
            for words, targets in self.val_data:
                output, hidden = model(words, hidden)
                loss += nn.functional.nll_loss(output, targets).item() / len(self.val_data)
        return {"loss": loss, "perplexity": math.exp(loss)}

    def inputs(self):
        return torch.zeros(BPTT, COLUMNS, dtype=torch.long), init_hidden()

    def state_dict(self):
        return {"lr": self.lr, "best_loss": self.best_loss, "batch_index": self.batch_index}

    def load_state_dict(self, state):
        vars(self).update(state)
