"""Lets training go on after a rare bad batch.

``skipping`` decides what is skipped and when that is too much, ``guard`` stops a step before it
does harm, and ``suspects`` finds the one example that spoils its batch in every epoch.
``replay`` keeps a step's other batches. ``libraries`` and ``task_attributes`` roll back the state
outside the model.

It may import what ``trainer`` may.
"""
