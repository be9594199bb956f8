"""The internals that the library, the cloud, gateways and vehicles have in common.

A state machine takes one event and the time, and returns a ``Ready``: what to store, what to send,
and when to wake it. It does no I/O and has no clock. Its driver does the rest. This is the whole
loop around the cloud's ``Aggregator``::

    for record in journal:                 # after a restart: the same sums, bit for bit
        machine.replay(record)
    wake_at = now()
    while True:
        event = events.get(until=wake_at) or Tick()
        ready = machine.handle(event, now())
        if ready.receipt:
            send(ready.receipt)            # names the version that will hold the update
        journal.write(ready.persist)       # on disk before anything below is done
        if ready.verdict:
            send(ready.verdict)            # the node may now forget its update
        if ready.sync:
            broadcast(ready.sync)          # a synchronisation begins
        if ready.new_version:
            broadcast(ready.new_version)
        for node in ready.pulls:
            ask_for_work(node)             # its last update is old
        wake_at = ready.wake_at

The loop around a vehicle's ``Worker`` is the same, but its ``Ready`` has an update to store and
then send, and steps to train. The real drivers are the files ``driver.py`` of the three parts. They
let work go ahead of a slow disk, so that only the verdicts wait for it (``storage.store``).

Read ``learning.algorithm`` first: it has the learning method, whose numbers are in ``recipe``. Then
``aggregation.update`` says what an update is, and how updates become a version.

It may import nothing else of the project.
"""
