"""What a part keeps on its disk: durable queues, atomic files and cached models."""
