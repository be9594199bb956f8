"""Flower's side: FedAvg over gRPC. It runs in Flower's own environment."""

from __future__ import annotations

import numpy as np

from hetertrain_lab.rivals.learner import Floats
from hetertrain_lab.rivals.runner import NodeOrder, PacedLearner, hand_in, main

ROUNDS_MAX = 1_000_000


def serve(port: int, num_nodes: int) -> None:
    """Run rounds of all nodes, without evaluation on them, which would double the downloads."""
    from flwr import common, server

    def evaluate(number: int, arrays: list[Floats], _config: object) -> None:
        if number:
            hand_in(arrays[0])

    strategy = server.strategy.FedAvg(
        fraction_evaluate=0.0,
        min_fit_clients=num_nodes,
        min_available_clients=num_nodes,
        evaluate_fn=evaluate,
        initial_parameters=common.ndarrays_to_parameters([np.load("initial.npy")]),
    )
    rounds = server.Server(client_manager=server.SimpleClientManager(), strategy=strategy)
    rounds.set_max_workers(num_nodes)  # On few cores, the default would make nodes take turns.
    config = server.ServerConfig(num_rounds=ROUNDS_MAX)
    server.start_server(server_address=f"127.0.0.1:{port}", server=rounds, config=config)


def train(order: NodeOrder) -> None:
    """Be one client."""
    from flwr import client

    paced = PacedLearner(order)

    class Client(client.NumPyClient):  # type: ignore[misc]  # Flower is not installed beside us
        def fit(self, arrays: list[Floats], _config: object) -> tuple[object, ...]:
            weights = arrays[0].astype(np.float32)
            paced.train(weights, order.round_steps)
            return [weights], len(paced.learner.labels), {}

    address = f"127.0.0.1:{order.port}"
    client.start_client(server_address=address, client=Client().to_client(), insecure=True)


if __name__ == "__main__":
    main(serve, train)
