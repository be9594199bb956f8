"""No message advises an installation that would harm an application's GPU runtime."""

import sys
from types import SimpleNamespace

import pytest

from hetertrain._inference.graph.runtime import import_runtime
from hetertrain_core.base.errors import SettingsError, install_advice


@pytest.mark.parametrize(
    ("versions", "extra", "beginning"),
    [
        ({"onnxruntime-gpu": "1.23"}, "lab", "to keep your build of onnxruntime-gpu, activate"),
        ({"torch": "2.8.0+cu128"}, "cloud", "to keep your build of torch, activate"),
        ({"torch": "2.13.0+cpu", "numpy": "2.0"}, "lab", "run pip install -c"),
        ({"torch": "2.9.0a0+nv"}, "can", "run pip install -c constraints.txt '.[can]'"),
    ],
)
def test_the_advice_keeps_the_environments_runtime(monkeypatch, versions, extra, beginning):
    found = {name: [SimpleNamespace(version=version)] for name, version in versions.items()}
    monkeypatch.setattr("importlib.metadata.distributions", lambda name: found.get(name, []))
    assert install_advice(extra).startswith(beginning)


def test_only_a_missing_runtime_leads_to_the_extra(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    with pytest.raises(SettingsError, match=r"\[predict\]"):
        import_runtime()
    monkeypatch.delitem(sys.modules, "onnxruntime")
    (tmp_path / "onnxruntime.py").write_text("raise ImportError('libcudnn')")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(SettingsError, match=r"fails to load: libcudnn$"):
        import_runtime()
