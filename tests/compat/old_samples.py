"""Run under release 9092b99: writes into a folder what a fleet with a tiny model never does."""

import sys
from pathlib import Path

import numpy as np
from hetertrain.codec import indices, payload
from hetertrain.codec.quantise import quantise
from hetertrain.core.layout import ParameterLayout
from hetertrain.core.update import Checkpoint
from hetertrain_cloud.checkpoints import write_model

import hetertrain

folder, rng, samples = Path(sys.argv[1]), np.random.default_rng(0), {}
for bits in (8, 4, 2, 1):
    for count, size in ((777, 777), (1100, 50_000), (0, 9)):
        levels = quantise(rng.laplace(size=count).astype(np.float32), bits)
        places = None if count == size else np.sort(rng.choice(size, count, replace=False))
        gaps = b"" if places is None else indices.encode_gaps(indices.plan_gaps(places))
        code = payload.pack(payload.Decoded(places, levels, size), gaps).payload
        samples[f"payload-{bits}-{count}"] = np.frombuffer(code, np.uint8)
        samples[f"vector-{bits}-{count}"] = payload.decode(code, size)
np.savez(folder / "payloads.npz", **samples)

weight = np.arange(3, dtype=np.float32)
tensors = {"in": weight, "mask": np.ones(5, np.bool_), "out": weight}
layout = ParameterLayout.of(tensors, {"in"})
write_model(folder / "tied.safetensors", layout, Checkpoint(7, *layout.flatten(tensors)), {})
hetertrain.save_initial(tensors, folder / "initial.safetensors", buffers=["out"], local=["mask"])
