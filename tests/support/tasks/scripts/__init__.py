"""Tasks with the habits of well-known training scripts. Do not adapt them to the trainer.

Each ``state_dict`` has the counters that such a script would write to its checkpoint.
"""
