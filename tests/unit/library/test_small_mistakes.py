"""Bad input and odd circumstances get a message that names the cause."""

import argparse
import ssl
from unittest.mock import MagicMock

import numpy as np
import pytest
from safetensors.numpy import save

from hetertrain_cloud.console.words import rate, size
from hetertrain_cloud.operator.jobs.job_requests import create_job
from hetertrain_core.base.errors import HetertrainError, SettingsError
from hetertrain_core.transport.link_error import link_error
from tests.support.cloud.clients import stub_client


def create(client, **given):
    unset = dict.fromkeys(("file", "priority", "task", "initial_model", "start"))
    create_job(
        stub_client(client), argparse.Namespace(**unset | {"name": "a", "parameters": {}} | given)
    )


def test_a_certificate_that_is_not_yet_valid_gets_advice_about_the_clock():
    error = ssl.SSLCertVerificationError()
    error.verify_code, error.verify_message = 9, "certificate is not yet valid"
    assert "clock" in link_error(error, MagicMock()).advice


@pytest.mark.parametrize("value", ["NaN", "-Infinity", "1e999"])
def test_a_parameter_that_is_not_finite_is_refused_by_name(value):
    with pytest.raises(SettingsError, match="--set a:"):
        create(MagicMock(), parameters={"a": value})


@pytest.mark.parametrize("depth", [600, 100_000])
def test_a_deeply_nested_job_file_is_refused(depth, tmp_path):
    file = tmp_path / "job.json"
    file.write_text('{"parameters": {"a": ' + "[" * depth + "]" * depth + "}}")
    with pytest.raises(SettingsError, match=r"\b32\b"):
        create(MagicMock(), file=file)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"PK a checkpoint of torch.save", "is not a safetensors file"),
        (save({}), "has no tensors"),
        (save({"w": np.array([np.nan], np.float32)}), "not finite"),
    ],
    ids=["foreign", "empty", "nan"],
)
def test_a_bad_initial_model_is_refused_before_it_is_uploaded(content, reason, tmp_path):
    client, file = MagicMock(), tmp_path / "model.safetensors"
    file.write_bytes(content)
    with pytest.raises(HetertrainError, match=reason):
        create(client, initial_model=file)
    assert not client.mock_calls


def test_a_figure_that_rounds_to_a_thousand_takes_the_next_unit():
    assert [size(n) for n in (999, 999_499, 999_700)] == ["999 bytes", "999 kB", "1 MB"]
    assert [rate(n) for n in (999_400, 999_700)] == ["999 kbit/s", "1.00 Mbit/s"]
