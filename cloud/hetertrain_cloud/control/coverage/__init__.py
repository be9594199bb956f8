"""Which of a job's eligible vehicles a result stands for.

``nodes.job_news`` reads heartbeats, ``upkeep.ledger`` stores them and keeps each job's ``tally``,
and ``result`` joins that tally with one version's evaluation.

It may import ``broker``, ``jobs`` and the layers below.
"""
