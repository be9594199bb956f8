"""Answers questions about the vehicle's tables (docs/statistics.md).

The agent holds only ``questions``. That starts ``answering`` as a short-lived process, which in
turn starts ``reading``: a table that exhausts time or memory must still give an answer.
"""
