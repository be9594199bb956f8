"""In the style of nanoGPT: a rate set by hand, a GradScaler, accumulation that fetches the next
batch early, AdamW's groups, and a loss that is estimated on random batches.
"""

import math

import torch
from torch import nn

from hetertrain import Task
from tests.support.tasks.scripts.data import VOCABULARY, corpus

WIDTH, BLOCK, ACCUMULATION, EVAL_ITERS = 24, 6, 2, 10
LR_MAX, LR_MIN, WARMUP_ITERS, DECAY_ITERS = 1e-2, 1e-3, 40, 300


def get_lr(iteration):
    if iteration < WARMUP_ITERS:
        return LR_MAX * (iteration + 1) / WARMUP_ITERS
    done = min(1, (iteration - WARMUP_ITERS) / (DECAY_ITERS - WARMUP_ITERS))
    return LR_MIN + (LR_MAX - LR_MIN) * math.cos(done * math.pi / 2) ** 2


def get_batch(tokens):
    places = torch.randint(len(tokens) - BLOCK, (16, 1)) + torch.arange(BLOCK)
    return tokens[places], tokens[places + 1]


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.places = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(BLOCK, WIDTH)
        self.qkv = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.tokens.weight = self.head.weight
        nn.init.normal_(self.places.weight, std=0.1)

    def forward(self, idx, targets=None):
        x = self.tokens(idx) + self.places(torch.arange(idx.size(1), device=idx.device))
        q, k, v = self.qkv(x).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = self.norm(x + attended.transpose(1, 2).flatten(2))
        if targets is None:
            return self.head(x[:, [-1]]), None
        logits = self.head(x)
        return logits, nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


class SmallGPT(Task):
    headline_metric, headline_direction = "loss", "min"
    onnx_dynamic_axes = {"idx": {1: "time"}}  # noqa: RUF012

    def __init__(self):
        self.train_data, self.val_data = corpus("train", 6000), corpus("val", 1000)
        self.scaler = torch.amp.GradScaler("cpu")
        self.iter_num, self.batch = 0, None

    def model(self, _node):
        return GPT()

    def train_batches(self, _node):
        while True:
            yield get_batch(self.train_data)

    def examples(self, _node):
        return len(self.train_data)

    def optimizer(self, model):
        groups = [
            {"params": [p for p in model.parameters() if p.dim() > 1], "weight_decay": 0.1},
            {"params": [p for p in model.parameters() if p.dim() == 1], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, LR_MAX, betas=(0.9, 0.95))

    def loss(self, model, batch):
        return model(*batch)[1]

    def local_step(self, model, optimizer, batches, _step):
        if self.batch is None:
            self.batch = next(batches)
        for group in optimizer.param_groups:
            group["lr"] = get_lr(self.iter_num)
        for _ in range(ACCUMULATION):
            loss = self.loss(model, self.batch) / ACCUMULATION
            self.batch = next(batches)
            self.scaler.scale(loss).backward()
        self.scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        self.scaler.step(optimizer)
        self.scaler.update()
        optimizer.zero_grad(set_to_none=True)
        self.iter_num += 1
        return loss.item() * ACCUMULATION

    @torch.no_grad()
    def evaluate(self, model, _node):
        model.eval()
        losses = [self.loss(model, get_batch(self.val_data)) for _ in range(EVAL_ITERS)]
        model.train()
        return {"loss": torch.stack(losses).mean()}

    def inputs(self):
        return get_batch(self.val_data)[0]

    def state_dict(self):
        return {"iter_num": self.iter_num}

    def load_state_dict(self, state):
        self.iter_num = state["iter_num"]
