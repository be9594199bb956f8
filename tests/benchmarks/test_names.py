"""What ``hetertrain bench NAME`` runs."""

from importlib.util import find_spec

from hetertrain_bench.cli import BENCHES


def test_every_benchmark_names_a_module_that_exists():
    modules = [f"hetertrain_bench.{module}" for module in BENCHES.values()]
    assert [module for module in modules if find_spec(module).origin is None] == []
