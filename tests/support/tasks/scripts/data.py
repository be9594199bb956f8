"""Seeded data with enough noise that no model becomes perfect."""

import torch
from torch.utils.data import TensorDataset

CLASSES, VOCABULARY = 4, 16
SEEDS = {"truth": 0, "train": 1, "val": 2}


def generator(split):
    return torch.Generator().manual_seed(SEEDS[split])


def images(split, count):
    """Return noisy copies of one 6 × 6 pattern for each class, neither centred nor scaled."""
    patterns, rng = torch.randn(CLASSES, 1, 6, 6, generator=generator("truth")), generator(split)
    labels = torch.randint(CLASSES, (count,), generator=rng)
    noise = torch.randn(count, 1, 6, 6, generator=rng)
    return TensorDataset(3 + patterns[labels] + 2.5 * noise, labels)


def corpus(split, count):
    """Return tokens of which four in five follow from the last but one."""
    successors = torch.randperm(VOCABULARY, generator=generator("truth")).tolist()
    rng = generator(split)
    tokens = torch.randint(VOCABULARY, (count,), generator=rng).tolist()
    for index, draw in enumerate(torch.rand(count - 2, generator=rng).tolist()):
        if draw < 0.8:
            tokens[index + 2] = successors[tokens[index]]
    return torch.tensor(tokens)


def sentences(split, count):
    """Return padded sentences, in which the words of their own class are the likeliest."""
    rng = generator(split)
    labels = torch.randint(CLASSES, (count,), generator=rng)
    words = torch.randint(CLASSES, VOCABULARY, (count, 8), generator=rng)
    is_typical = torch.rand(count, 8, generator=rng) < 0.4
    words = torch.where(is_typical, words - words % CLASSES + labels[:, None], words)
    words[:, 0] = 1
    masks = (torch.arange(8) < torch.randint(6, 9, (count, 1), generator=rng)).long()
    return [
        {"input_ids": ids * mask, "attention_mask": mask, "labels": label}
        for ids, mask, label in zip(words, masks, labels, strict=True)
    ]
