"""Fleet statistics: queries about the vehicles' tables (docs/how-to/statistics.md).

::

    planning ──plan signed──> open ──enough, all, or time up──> closing ──opened──> done
                               ^──────too few usable reports──────┘

In each of the first three states it can be ``cancelled``, or have ``failed``.
Any replica applies an operator's ``rules``. The leader takes ``replies``, and takes the steps that
need the key holder (``opening``). Each step is one transaction, and can be repeated after a kill.

A query may also evaluate a private job's version (docs/how-to/evaluation.md):
``evaluations`` drafts it, ``last_versions`` asks it when a job completes, and ``job_results`` shows
it with the job.

It may import ``broker``, ``jobs`` and the layers below.
"""
