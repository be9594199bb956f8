"""Answers queries about the vehicle's tables (docs/how-to/statistics.md), and about a private job's
model (docs/how-to/evaluation.md).

The agent holds only ``queries`` and ``evaluations``. It starts ``answering`` as a short-lived
process, which in turn starts ``reading`` or ``measuring``: a table or a task that exhausts time or
memory must still give an answer.

It may import ``recording`` and the layers below.
"""
