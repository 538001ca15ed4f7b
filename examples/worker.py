"""Handle orders until Ctrl-C: ``python worker.py``. Each order goes to one running copy."""

from luxrelay import Client, TopicMessage


def ship(job: TopicMessage) -> None:
    """Returning finishes the job; after an exception it is delivered again."""
    print("shipping", job.text, flush=True)


with Client() as client:
    client.work("/shop/1/orders", ship, group="packers")
