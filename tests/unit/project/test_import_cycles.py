"""No modules import each other in a circle, inside functions and for type checkers included."""

from graphlib import TopologicalSorter

import grimp

PARTS = ("", "_core", "_cloud", "_edge", "_vehicle", "_lab", "_bench")


def test_no_modules_form_an_import_cycle():
    graph = grimp.build_graph(*(f"hetertrain{part}" for part in PARTS), cache_dir=None)
    # The root package imports its exports only when they are used.
    modules = graph.modules - {"hetertrain"}
    imports = {name: graph.find_modules_directly_imported_by(name) & modules for name in modules}

    assert set(TopologicalSorter(imports).static_order()) == modules
