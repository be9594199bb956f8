"""What was renamed since 0.3.0 still works by its old name."""

from pkgutil import resolve_name

import pytest

from hetertrain.core.gateway import BatchPolicy, Gateway

RENAMED = {
    "hetertrain.core.node.plateau:Plateau": "take_terms=on_terms take_data=on_data",
    "hetertrain.core.node.worker:Worker": "take_up=restore",
    "hetertrain.core.pacing.clocks:Clocks": "hear=on_heartbeat",
    "hetertrain.core.pacing.members:Members": "take=handle",
    "hetertrain.core.pacing.selection:Selection": "hear=on_heartbeat",
    "hetertrain.core.pacing.turns:Turns": "hear=on_heartbeat",
    "hetertrain.transport.mosquitto:Mosquitto": "look=poll",
    "hetertrain.wire.node.evaluation_client:EvaluationClient": "take=handle",
    "hetertrain.wire.node.reassembly:Reassembly": "take=on_chunk",
    "hetertrain.wire.server.broadcast:Broadcaster": "hear=on_heartbeat",
    "hetertrain.wire.server.evaluation_server:EvaluationServer": "hear=on_heartbeat",
    "hetertrain_cloud.control.nodes.events:EventLog": "take=pop_due",
    "hetertrain_cloud.control.nodes.live:LiveFleet": (
        "hear_members=on_members hear=on_status look=presence take_unsaved=pop_unsaved"
    ),
    "hetertrain_cloud.control.nodes.node_logs:NodeLogs": "take=accept",
    "hetertrain_cloud.control.upkeep.cell_list:CellWatch": "look=poll",
    "hetertrain_cloud.evaluation.files:ModelFiles": "crown=mark_best",
    "hetertrain_cloud.server.mosquitto:ManagedMosquitto": "look=poll",
    "hetertrain_edge.cell.gateway_process:GatewayProcess": "look=poll",
    "hetertrain_edge.local_trainer:LocalTrainer": "look=poll",
    "hetertrain_edge.private.private_cell:PrivateCell": "take_up=recover take_call=on_call",
    "hetertrain_edge.relay.cell_files:CellFiles": "take_north=handle_north take_south=handle_south",
    "hetertrain_edge.relay.cell_orders:CellOrders": (
        "take_north=handle_north take_south=handle_south"
    ),
    "hetertrain_edge.relay.cell_questions:CellQuestions": (
        "take_north=handle_north take_south=handle_south"
    ),
    "hetertrain_edge.service:EdgeSettings": "rhythm=batch_policy",
    "hetertrain_edge.updates.cell_versions:CellVersions": "take=on_model",
    "hetertrain_edge.updates.forwarding:Forwarding": "take_up=recover",
    "hetertrain_edge.updates.saved_config:SavedConfig": "take=on_model",
    "hetertrain_lab.sim.processes.base:Process": "link=new_link",
    "hetertrain_lab.sim.processes.cloud:CloudProcess": "take=handle",
    "hetertrain_lab.sim.processes.gateway:GatewayProcess": "take=handle",
    "hetertrain_lab.sim.processes.vehicle:Vehicle": "take=handle",
    "hetertrain_vehicle.driver:VehicleDriver": "take=handle",
    "hetertrain_vehicle.private.driver:PrivateDriver": "take=handle",
}


def test_an_old_name_is_the_method_that_replaced_it():
    for place, pairs in RENAMED.items():
        owner = resolve_name(place)
        for old, new in (pair.split("=") for pair in pairs.split()):
            assert getattr(owner, old) is getattr(owner, new), f"{place}.{old}"


def test_the_trainers_loop_is_importable_from_its_old_module():
    from hetertrain_vehicle.trainer import repeated, serve, train_privately

    from hetertrain_vehicle.training import batches, trainer_loop

    assert (serve, train_privately) == (trainer_loop.serve, trainer_loop.train_privately)
    assert repeated is batches.repeated


def test_an_old_keyword_sets_the_argument_that_replaced_it():
    policy, rules = BatchPolicy(5.0, 100), dict.fromkeys(("gate", "policy", "weights"))
    gateway = Gateway(**rules, rhythm=policy)
    assert gateway.batch_policy is gateway.rhythm is policy
    with pytest.raises(TypeError, match="batch_policy"):
        Gateway(**rules, rhythm=policy, batch_policy=policy)
