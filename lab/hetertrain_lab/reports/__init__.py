"""What people see of a run: the live view, and reports with plots and tables.

It may import ``baselines`` and the layers below.
"""
