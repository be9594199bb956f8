"""What a job will cost a fleet, before it runs: for ``hetertrain try`` and ``job create`` alike.

``schedule`` says when vehicles drive, ``activity`` what the job then asks of them, and ``costs``
what that comes to. Nothing here runs a task, so it needs neither data nor PyTorch.

It may import ``control``, ``evaluation`` and the layers below.
"""
