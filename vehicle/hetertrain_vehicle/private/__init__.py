"""A vehicle in a private job, and a pinned vehicle in any job. It has no worker, codec, outbox or
evaluation: all that leaves of its data is what the owner's ``PrivacyBudget`` has masked.

It may import ``recording`` and the layers below.
"""
