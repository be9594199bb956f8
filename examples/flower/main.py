"""Train the Flower client of ``client.py`` in a Heter-Train fleet; see docs/how-to/client.md."""

import argparse
from contextlib import suppress

from adapter import named, run
from client import LinearClient

import hetertrain

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save-initial", metavar="FILE", help="write the initial model and exit")
    parser.add_argument("--partition", type=int, default=0, help="which data this node has")
    arguments = parser.parse_args()

    client = LinearClient(arguments.partition)
    initial_arrays = named(client.get_parameters({}))
    if arguments.save_initial is not None:
        hetertrain.save_initial(initial_arrays, arguments.save_initial)
    else:
        with suppress(KeyboardInterrupt):
            run(client, "fleet", initial_arrays, node=f"car-{arguments.partition}")
