"""A loop in turns that counts its steps in one weight: ``counting_loop.py NODE INDEX SECONDS``.

It prints each new version that it is given. Any release since 0.3.0 can run it.
"""

import json
import sys
import time

import numpy as np

import hetertrain

INITIAL = {"w": np.zeros(4)}

if sys.argv[1] == "--save-initial":
    hetertrain.save_initial(INITIAL, sys.argv[2])
    sys.exit()

node, index, step_seconds = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
with hetertrain.join("fleet", INITIAL, node=node, takes_turns=True) as session:
    for checkpoint in session:
        w = checkpoint.arrays["w"]
        if checkpoint.is_new_version:
            sys.stdout.write(f"model {checkpoint.version} {json.dumps(w.tolist())}\n")
            sys.stdout.flush()
        time.sleep(step_seconds * checkpoint.steps)
        w[index] += checkpoint.steps
        session.publish({"w": w}, examples=10_000, steps=checkpoint.steps)
