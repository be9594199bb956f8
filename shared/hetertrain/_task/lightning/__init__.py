"""Runs an unchanged ``LightningModule`` as a task.

A real Lightning ``Trainer`` runs each batch and each validation, so hooks and ``self.log`` behave
as in ``Trainer.fit``. Only the outer loop is the fleet's. That needs Lightning's internals, so the
extra limits its version. Importing this package imports neither Lightning nor PyTorch.

It may import what ``_task`` may.
"""
