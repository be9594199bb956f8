"""Settings, jobs, scenarios and claims as people save and mistype them."""

from pathlib import Path

import pytest

import hetertrain
from hetertrain import _cli
from hetertrain._data.live.table import read_signals
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.key_holder.settings import KeyHolderSettings
from hetertrain_cloud.operator.jobs.job_requests import _read_options
from hetertrain_core.base import config
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.setting_names import KEYS
from hetertrain_core.identity.enrolment import write_enrolment
from hetertrain_lab.sim.scenario import load_scenario
from hetertrain_vehicle.trainer.process.trainer_process import node_of
from tests.support.nodes.enrolment import URL, verified
from tests.support.nodes.settings_files import vehicle

RULE = '["Vehicle.Speed < 1"]'


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def saved(text: str, encoding: str = "utf-8", name: str = "file.toml") -> Path:
    Path(name).write_text(text, encoding, newline="\r\n")
    return Path(name)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_every_file_may_have_a_byte_order_mark(encoding: str) -> None:
    assert vehicle(saved("[vehicle]\nseed = 3\n", encoding)).seed == 3
    assert _read_options(saved("seed = 3\n", encoding)) == {"seed": 3}
    assert _read_options(saved('{"seed": 3}', encoding, "job.json")) == {"seed": 3}
    assert load_scenario(saved("[[vehicles]]\ncount = 3\n", encoding)).vehicles[0].count == 3
    assert config.read_text(saved("htc.a.b.c\n", encoding), "the claim") == "htc.a.b.c\n"
    assert read_signals('{"a": 1}'.encode(encoding)) == {"a": 1}


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("[vehicles]\ntrain_when", "did you mean [vehicle]?"),
        ("[Vehicle]\ntrain_when", "did you mean [vehicle]?"),
        ("[common]\ntrain_wen", "did you mean train_when?"),
        ("[rules.parked]\ntrain-when", "unknown table [rules]"),
        ("[edge]\ntrain_when", "belongs in [vehicle]"),
        ("[aggregator]\ntrain_when", "belongs in [vehicle]"),
        ("train_when", "must be in a table"),
    ],
)
def test_a_misplaced_rule_stops_the_vehicle(text: str, hint: str) -> None:
    with pytest.raises(SettingsError) as error:
        vehicle(saved(f"{text} = {RULE}"))
    assert hint in str(error.value)


@pytest.mark.parametrize("name", ["TRAIN_WEN", "VEHICLE_TRAINWHEN", "VEHICLES_TRAIN_WHEN"])
def test_a_misspelt_rule_variable_stops_the_vehicle(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(f"HETERTRAIN_{name}", "Vehicle.Speed < 1")
    with pytest.raises(SettingsError, match=rf"{name}.*\w+TRAIN_WHEN"):
        vehicle(None)


@pytest.mark.parametrize(
    "text",
    [
        "[vehicles]\nshare_classes = false",
        "[vehicles]\nshare_verdicts = false",
        "[common]\nno_sharing = true",
        "[recorder]\nrate = 1",
        "[aggregator]\nshare_class = false",
        "[cloud]\nfollow_job_rules = false",
        '[vehicle.labels]\nregion = "north"\nkey_holder_fingerprint = "ab"',
        "[vehicle.megabytes_per_month]\ncellular = 500\ndisk_mib = 100",
    ],
)
def test_every_name_that_a_vehicle_would_ignore_stops_it(text: str) -> None:
    with pytest.raises(SettingsError):
        vehicle(saved(text))
    assert _cli.main(["config", "show", "vehicle", "--config", "file.toml"]) == 2


@pytest.mark.parametrize(
    "name",
    [
        "HETERTRAIN_VEHICLE_SHARE_CLASS",
        "HETERTRAIN_AGGREGATOR_SHARE_CLASSES",
        "HETERTRAIN_BROKER_PASWORD",
        "HETERTRAIN_BROKER_SERVICE_PORT",
        "HETER_TRAIN_VEHICLE_SHARE_CLASSES",
        "HETERTRAN_SHARE_VERDICTS",
        "hetertrain_vehicle_share_classes",
    ],
)
def test_every_variable_that_a_vehicle_would_ignore_stops_it(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(name, "hunter2")
    with pytest.raises(SettingsError, match=name) as error:
        vehicle(None)
    assert "hunter2" not in str(error.value)


def test_a_vehicle_accepts_the_names_of_other_parts_and_of_kubernetes(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables = KEYS | {"common": {"stop_when"}, "vehicle": {"labels.depot", "labels.job"}}
    text = "".join(f"[{n}]\n" + "".join(f'{k} = "1"\n' for k in keys) for n, keys in tables.items())
    for service in ("HETERTRAIN", "HETERTRAIN_BROKER", "HETERTRAIN_VEHICLE", "HETER_TRAIN_BROKER"):
        for ending in ("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_MQTT_TLS", "PORT_53_UDP_ADDR"):
            monkeypatch.setenv(f"{service}_{ending}", "1")
        for ending in ("PORT", "PORT_8883_TCP"):
            monkeypatch.setenv(f"{service}_{ending}", "tcp://192.0.2.1:8883")
    for name in ("HETERTRAIN_TOKEN", "HETERTRAIN_CLOUD_HOSTS", "HETERTRAINER_HOME", "MY_SEED"):
        monkeypatch.setenv(name, "1")

    assert vehicle(saved(text)).broker_port == 1883
    monkeypatch.setenv("HETERTRAIN_BROKER_PORT", "8884")
    assert vehicle(saved(text)).broker_port == 8884
    assert not caplog.text


def test_an_unknown_name_stops_a_key_holder_and_is_a_warning_in_the_cloud(
    caplog: pytest.LogCaptureFixture,
) -> None:
    file = saved("[keyholder]\nmax_epsilon = 1\n")
    with pytest.raises(SettingsError, match="keyholder"):
        config.load(KeyHolderSettings, {}, file)
    config.load(CloudSettings, {}, file)
    assert "keyholder" in caplog.text
    assert _cli.main(["config", "show", "--config", str(file)]) == 0


def test_the_listed_names_are_those_of_the_settings_classes() -> None:
    classes = [each.settings() for each in _cli.installed_commands().values() if each.settings]
    found = {each.section: set(each.model_fields) for each in classes}
    assert found.pop("common") <= KEYS["vehicle"], "[common] has no keys of its own"
    assert found == KEYS


@pytest.mark.parametrize(
    ("read", "text", "hint"),
    [
        (_read_options, f"train_wen = {RULE}", "did you mean train_when"),
        (_read_options, "parameters = 1", "must be tables"),
        (_read_options, "seed = 2024-01-01", "date"),
        (load_scenario, "[[vehicle]]\ncount = 2", "did you mean vehicles"),
        (load_scenario, "[[vehicles]]\ncont = 2", "did you mean count"),
        (load_scenario, "[gateways]\ncont = 2", "did you mean count"),
    ],
)
def test_a_mistake_in_a_job_or_scenario_is_named(read, text: str, hint: str) -> None:
    with pytest.raises(SettingsError, match=hint):
        read(saved(text))


def test_enrolment_names_the_data_folder_and_leaves_room_for_a_link(tmp_path: Path) -> None:
    enrolled = write_enrolment(tmp_path / "car", URL, verified(), None)
    assert enrolled.data_directory == node_of(vehicle(enrolled.settings)).data_directory
    assert not enrolled.data_directory.exists()


def test_release_outside_the_enrolment_folder_names_its_config_argument() -> None:
    with pytest.raises(SettingsError, match=r'release\("fuel", config='):
        hetertrain.release("fuel")


@pytest.mark.parametrize(
    ("command", "extra"),
    [("try a.py", "lab"), ("backup", "cloud"), ("broker files", "cloud"), ("edge", "edge")],
)
def test_a_command_names_its_missing_extra(
    command: str, extra: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda _: None)
    assert _cli.main(command.split()) == SettingsError.exit_code
    assert f"'.[{extra}]'" in capsys.readouterr().err
