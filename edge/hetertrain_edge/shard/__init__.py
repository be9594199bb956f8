"""A data centre's cell: a Mosquitto and a gateway for each job, run by one process."""
