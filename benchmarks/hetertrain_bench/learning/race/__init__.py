"""The part of ``bench month`` in which large fleets race tuned baselines."""
