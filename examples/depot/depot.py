"""Several machines as one node of the job in task.py. Start it with torchrun on each of them.

The model is small, so the plan is given: the planner would leave it on one machine.
"""

import itertools
import sys

import torch
from task import batches, network

from hetertrain import site

EXAMPLES = 2000

job, config = sys.argv[1:]
site.init()
model = network()
training, held_out = batches("depot", EXAMPLES), batches("depot, held out", 200)
cuts = site.Placement(0, 0, 2), site.Placement(1, 2, 3), site.Placement(2, 3, 5)
stage = site.pipeline(
    model, model, torch.nn.functional.cross_entropy, training[0], plan=site.Plan(cuts, 4)
)
optimizer, stream = torch.optim.SGD(stage.parameters(), 0.05), itertools.cycle(training)

with site.join(job, stage, config=config) as session:
    for checkpoint in session:
        if checkpoint.wants_metrics:
            hits = stage.evaluate(held_out, lambda outputs, stops: outputs.argmax(1) == stops)
            metrics = {"accuracy": hits.float().mean()}
            session.publish(
                examples=EXAMPLES, steps=0, metrics=metrics, evaluated_examples=len(hits)
            )
            continue
        losses = []
        while len(losses) < checkpoint.steps and not session.is_due:
            optimizer.zero_grad()
            losses.append(stage.step(*next(stream)))
            optimizer.step()
        loss = sum(losses) / len(losses) if losses else None
        session.publish(examples=EXAMPLES, steps=len(losses), loss=loss)
        if stage.is_first and checkpoint.is_new_version and losses:
            sys.stdout.write(f"version {checkpoint.version}: loss {loss:.3f}\n")
            sys.stdout.flush()
