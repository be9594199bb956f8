"""One job's aggregator: its driver, its journal and its processes.

It may import ``forecast`` and the layers below.
"""
