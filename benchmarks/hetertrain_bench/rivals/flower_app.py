"""Flower's side: a strategy over gRPC. It runs in Flower's own environment."""

from __future__ import annotations

from typing import Any

import numpy as np

from hetertrain_bench.rivals.learner import Floats
from hetertrain_bench.rivals.runner import (
    NodeArguments,
    PacedLearner,
    ServerArguments,
    hand_in,
    main,
)

ROUNDS_MAX = 1_000_000


def make_strategy(order: ServerArguments, initial: Floats) -> Any:
    """Return Flower's strategy for rounds of all nodes, without evaluation on them, which would
    double the downloads.
    """
    from flwr import common, server

    class Float32(getattr(server.strategy, order.scheme)):  # type: ignore[misc]  # as below
        """FedAdam returns float64 with numpy 2, which would double the downloads too."""

        def aggregate_fit(self, *arguments: object) -> tuple[object, object]:
            parameters, metrics = super().aggregate_fit(*arguments)
            arrays = [each.astype(np.float32) for each in common.parameters_to_ndarrays(parameters)]
            return common.ndarrays_to_parameters(arrays), metrics

    def evaluate(number: int, arrays: list[Floats], _config: object) -> None:
        if number:
            hand_in(arrays[0])

    return Float32(
        fraction_evaluate=0.0,
        min_fit_clients=order.num_nodes,
        min_available_clients=order.num_nodes,
        evaluate_fn=evaluate,
        initial_parameters=common.ndarrays_to_parameters([initial]),
        **order.options,
    )


def serve(order: ServerArguments) -> None:
    """Run rounds until the race ends."""
    from flwr import server

    strategy = make_strategy(order, np.load("initial.npy"))
    rounds = server.Server(client_manager=server.SimpleClientManager(), strategy=strategy)
    rounds.set_max_workers(order.num_nodes)  # On few cores, the default makes nodes take turns.
    config = server.ServerConfig(num_rounds=ROUNDS_MAX)
    server.start_server(server_address=f"127.0.0.1:{order.port}", server=rounds, config=config)


def train(order: NodeArguments) -> None:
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
