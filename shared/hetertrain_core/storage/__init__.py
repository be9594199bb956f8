"""What a part keeps on its disk: durable queues, atomic files and cached models.

It may import ``transport`` and the layers below.
"""
