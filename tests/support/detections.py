"""Generated detections of fleets, and a plain implementation of COCO's mAP to compare with."""

import numpy as np

from hetertrain import metrics
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import checked
from hetertrain_core.learning.metrics import check_metrics

SCALES = {
    "plain": lambda x: 1 / (1 + np.exp(-x)),
    "near 0": lambda x: np.exp(2 * x - 25),
    "near 1": lambda x: 1 / (1 + np.exp(-9 - x)),
    "narrow": lambda x: 0.3 + 1e-4 * x,
    "tied": lambda x: np.round(32 / (1 + np.exp(-x))) / 32,
}


def car(seed, frames, *, classes=20, objects=6, false=20, skill=2.0, scale="plain", model=0):
    """Return a car's detections and targets. High classes are rare, and each car lacks some. The
    targets depend only on the seed.
    """
    world, rng = np.random.default_rng(seed), np.random.default_rng([seed, model])
    shares = (world.random(classes) < 0.7) / np.arange(1, classes + 1) ** 1.3 + 1e-9
    offset, skill = world.normal(0, 0.5), skill * world.uniform(0.6, 1.4)
    detections, targets = [], []
    for _ in range(frames):
        count = world.poisson(objects)
        true, labels = _boxes(world, count), world.choice(classes, count, p=shares / shares.sum())
        seen = np.repeat(np.arange(count), rng.choice(3, count, p=(0.1, 0.7, 0.2)))
        noise = rng.exponential(6 / (1 + skill), (len(seen), 1))
        near = true[seen] + noise * rng.normal(size=(len(seen), 4))
        logits = np.append(rng.normal(skill - noise[:, 0] / 4), rng.normal(-1, 1, false)) + offset
        found = {
            "boxes": np.vstack([near, _boxes(rng, false)]).astype(np.float32),
            "scores": SCALES[scale](logits).astype(np.float32),
            "labels": np.append(labels[seen], rng.choice(classes, false)),
        }
        detections.append(found)
        targets.append({"boxes": true.astype(np.float32), "labels": labels})
    return detections, targets


def _boxes(rng, count):
    corners = rng.uniform(0, 300, (count, 2))
    return np.hstack([corners, corners + rng.uniform(15, 80, (count, 2))])


def results(cars, threshold=None):
    """Return each car's result by its name, as the cloud takes it."""
    found = {}
    for index, frames in enumerate(cars):
        name, metric = f"car-{index:03}", metrics.mean_average_precision(*frames, threshold)
        said = {"examples": metric.examples, "is_held_out": True, "request": 1}
        found[name] = checked(Result(node=name, metrics=check_metrics({"map": metric}), **said))
    return found


def joined(cars):
    return [[frame for each in cars for frame in each[side]] for side in (0, 1)]


def exact_map(detections, targets, threshold):
    """Return the mAP at one threshold, box by box."""
    found = []
    for label in {int(each) for target in targets for each in target["labels"]}:
        outcomes, objects = [], 0
        for frame, target in zip(detections, targets, strict=True):
            free, own = (
                target["boxes"][target["labels"] == label].tolist(),
                frame["labels"] == label,
            )
            objects += len(free)
            pairs = zip(frame["scores"][own].tolist(), frame["boxes"][own].tolist(), strict=True)
            for score, box in sorted(pairs, key=lambda pair: -pair[0])[:100]:
                best = max(free, key=lambda each, box=box: _iou(box, each), default=None)
                is_hit = best is not None and _iou(box, best) >= threshold
                outcomes.append((score, is_hit))
                if is_hit:
                    free.remove(best)
        hits = np.cumsum([hit for _, hit in sorted(outcomes, key=lambda each: -each[0])])
        precisions = hits / np.arange(1, len(hits) + 1)
        found += [precisions[100 * hits >= n * objects].max(initial=0) for n in range(101)]
    return np.mean(found)


def _iou(a, b):
    common = max(min(a[2], b[2]) - max(a[0], b[0]), 0) * max(min(a[3], b[3]) - max(a[1], b[1]), 0)
    return common and common / (sum((c[2] - c[0]) * (c[3] - c[1]) for c in (a, b)) - common)
