"""A unit anywhere in a table's header is converted or refused, and a label is left alone."""

import math

import pytest

from hetertrain import read_log, read_trips
from hetertrain_bench.cost.log_files import write_frames
from hetertrain_core.base.errors import NoDataError, SettingsError, SignalError
from tests.support.logs.drives import frame
from tests.support.logs.tables import write


def log(folder, *names):
    header = ";".join(("time [s]", *names))
    return write(folder / "a.csv", header, (f"{n}" + ";50" * len(names) for n in range(3)))


def value(path, name, unit, **options):
    return float(read_trips(path, {name: unit}, rate=1, **options)[0].values[0, 0])


MPH, G = 80.4672, 490.3325
CONVERTED = {
    ("°C", 10): "Pack T1 F|Temp F|temp_f|TEMP_F|packTempF|Temp°F|Temp °F|temp_deg_f|Temp℉|"
    "Oil Fahrenheit|brake_temp_degF|temp in F|temp_f_avg|temp_degF_front|tempf|Temp*F|Temp ?F",
    ("°F", 122): "Temp C|cell_temp_c|Motor Temp C|coolant_celsius",
    ("°C", -223.15): "temp_K|ambient_kelvin",
    ("V", 0.05): "Max CP mV|cell_mv|CELL_MV|cellMv|cell-millivolts|Cell 1 mV|U/mV|Cell1mV|HVmV|"
    "电压mV",
    ("m/s", 50 / 3.6): "speedkmh|SPEEDKPH|gpsspeedkmph",
    ("rad/s", 50 * math.pi / 180): "yawRateDegPerSec|yaw_degps",
    ("mV", 50_000): "Cell 1 V|pack_v|Pack Volts",
    ("A", 0.05): "leak_mA|current_ma",
    ("mA", 50_000): "current_A|Pack Amps|I_a",
    ("km/h", MPH): "MPH|speed.mph|Speed, mph|speedMph|Speed..mph.|Speed_mph_|Speed {mph}|"
    "speed_miles_per_hour|speed_mph_avg|Speed [mph] GPS|Speed (mph).1|[mph] Speed|speed_l_mph|"
    "windspeedmph|SpeedMPH1",
    (
        "km/h",
        180,
    ): "speed_m_s|speed_ms|Speed m/s|v_mps|speedmps|speed_m_per_s|Speed meters per second",
    ("m/s^2", G): "accel_g|accelG|Lateral G|accel_g_x",
    ("g", 50 / 9.80665): "accel_m_s2|accel_ms2|Accel m/s²|ax_mps2|Accel m/s^2",
    ("km", 0.05): "dist_m|dist_c_m|Distance Meters",
    ("m", 50_000): "odometer_km|km_total",
    ("s", 0.05): "delay_ms",
    ("deg", 50 * 180 / math.pi): "steer_rad",
    ("deg/s", 300): "Engine RPM|rpm",
    ("W", 50_000): "power_kw|Power kW|POWER_KW",
    ("Wh", 50_000): "energy_kwh|energy_kW_h",
    ("kNm", 0.05): "torque_nm|Torque N m|torque_Nm",
    ("kPa", 5000): "boost_bar",
    ("kPa", 50 * 6.894757): "boost_psig",
    ("kg", 50_000): "load_tonnes",
    ("km/h", 50 * 1.09728): "speed_fps|SpeedFPS|speed_ftps|Speed2_fps",
    ("mph", 50 / 1.609344): "SpeedKPH2|speed_kph1|speedkmh2|Speed1kph|speed_2kph",
    ("m/s", 0.254): "climb_fpm|climb_ft_min",
    ("bar", 50 * 0.06894757): "Press1PSI|press_psi2|OILPSI|boostpsi",
    ("K", 283.15): "Temp1DegF|Temp12degF|OATDegF|oiltempdegf|temp_degF1",
    ("l/h", 3000): "flow_l_min|Flow l/min",
}


@pytest.mark.variations
@pytest.mark.parametrize(("request_", "names"), CONVERTED.items(), ids=CONVERTED.values())
def test_another_unit_of_the_requested_quantity_is_converted(tmp_path, request_, names):
    (unit, right), names = request_, names.split("|")
    found = {name: value(log(tmp_path, name), name, unit) for name in names}
    assert found == pytest.approx(dict.fromkeys(names, right), rel=1e-5)


@pytest.mark.parametrize(
    ("names", "unit"),
    [
        ("wheel_speed_F", "km/h"),
        ("Cell A", "V"),
        ("Cell A", "A"),
        ("t_min", "°C"),
        ("cell_1_min", "V"),
        ("pressure_in", "kPa"),
        ("temp_rad", "°C"),
        ("force_tow_bar", "N"),
        ("pressure_hp", "bar"),
        ("SoC", "%"),
        ("temp_deg", "°C"),
        ("speed_km", "km/h"),
        ("yaw_rate_deg", "deg/s"),
        ("accel_m_s", "m/s^2"),
        ("energy_wh_km", "Wh/km"),
        ("energy_per_km", "Wh/km"),
        ("fuel_mpg", "MPG"),
        ("Engine RPM", "1/min"),
        ("temp_c_pillar", "K"),
        ("dist_in_front", "m"),
        ("temp_F_L", "°C"),
        ("Brake Temp F|Brake Temp R", "°C"),
        ("Temp (F)|Temp (R)", "°C"),
        ("temp_f_1|temp_r_1", "°C"),
        ("Temp C|Temp B|Temp A", "K"),
        ("Current A|Current B", "mA"),
        ("t_min|t_max", "s"),
        ("dist_m|dist_l|dist_r", "cm"),
        ("level_in|level_out", "mm"),
        ("Sensor F|Sensor E", "°C"),
        ("Probe K|Probe L", "°C"),
        ("Sensor G|Sensor H", "m/s^2"),
        ("Sonar M|Sonar N", "cm"),
        ("Sensor F", "V"),
        ("Phase C", "A"),
        ("Model T", "km/h"),
        ("SystemV", "V"),
        ("Temp1F|Temp1R", "°C"),
        ("Temp1C", "°C"),
        ("speed_10ms", "km/h"),
        ("accel_100Hz", "m/s^2"),
        ("current_12V", "A"),
        ("wind_speed_10m", "km/h"),
        ("camera_fps", "Hz"),
        ("epsi", "rad"),
        ("wheel_speed_F1", "km/h"),
        ("alt_ft_msl", "ft"),
        ("p_barg", "bar"),
        ("brake_f_temp", "°C"),
        ("temp_of_oil", "°C"),
        ("temp_f_out|temp_r_out", "°C"),
        ("atm_pressure", "hPa"),
        ("dist_min_front", "m"),
        ("phase_w_power", "kW"),
    ],
)
def test_a_label_or_the_requested_unit_changes_nothing(tmp_path, names, unit):
    names = names.split("|")
    assert value(log(tmp_path, *names), names[0], unit) == 50


@pytest.mark.parametrize(
    ("name", "unit", "stored", "right"),
    [
        ("Brake Temp F", "°C", "°F", 10),
        ("Sensor F", "°C", "°F", 10),
        ("Probe K", "°C", "K", -223.15),
        ("Temp1F", "°C", "°F", 10),
        ("temp_12f", "°C", "°F", 10),
        ("TempF1", "°C", "°F", 10),
        ("stop_100km", "m", "km", 50_000),
        ("altft", "m", "ft", 15.24),
        ("fuel_gal1", "l", "ml", 0.05),
        ("Cell1V", "mV", "V", 50_000),
        ("speedfps", "m/s", "ft/s", 15.24),
        ("Cell A", "mA", "A", 50_000),
        ("t_min", "s", "min", 3000),
        ("gap_in", "mm", "in", 1270),
        ("power_mw", "W", "mW", 0.05),
        ("Cell Volt", "mV", "V", 50_000),
        ("yaw_rate_rad", "rpm", "rad/s", 1500 / math.pi),
        ("dist_to_10_km_sign", "m", "km", 50_000),
        ("fuel_gal", "l", "ml", 0.05),
        ("alt_ft_msl", "m", "ft", 15.24),
        ("temp_F_coolant", "°C", "°F", 10),
        ("temperaturef", "°C", "°F", 10),
        ("g_lat", "m/s^2", "g", G),
        ("speed_m_s_front", "km/h", "m/s", 180),
        ("MPHSpeed", "km/h", "mph", MPH),
        ("MilesDriven", "km", "mi", MPH),
        ("VBATMV", "V", "mV", 0.05),
        ("temp_mC", "°C", "°F", 10),
        ("motor_krpm", "deg/s", "rpm", 300),
        ("p_barg", "kPa", "bar", 5000),
        ("gyro_mdps", "deg/s", "rpm", 300),
        ("weight_tons", "kg", "t", 50_000),
        ("cons_kwh_100km", "Wh/km", "Wh/mi", 50 / 1.609344),
        ("temp_type_k", "°C", "K", -223.15),
        ("current_ma5", "A", "mA", 0.05),
    ],
)
def test_an_ending_with_two_meanings_is_refused(tmp_path, reports, name, unit, stored, right):
    with pytest.raises(NoDataError, match="stored_units="):
        value(path := log(tmp_path, name), name, unit)
    assert reports[0].is_ambiguous
    assert value(path, name, unit, stored_units={name: stored}) == pytest.approx(right)
    assert value(path, name, unit, stored_units={name: unit}) == value(path, name, "") == 50


def test_a_unit_of_another_quantity_is_refused(tmp_path):
    with pytest.raises(SignalError, match="stored_units"):
        value(path := log(tmp_path, "Fuel %"), "Fuel %", "l")
    assert value(path, "Fuel %", "l", stored_units={"Fuel %": "ml"}) == pytest.approx(0.05)


def test_a_stated_unit_that_is_unknown_names_the_argument(tmp_path):
    with pytest.raises(SignalError, match="stored_units"):
        value(path := log(tmp_path, "Power (Вт)"), "Power", "kW")
    assert value(path, "Power", "kW", stored_units={"Power": "W"}) == pytest.approx(0.05)


def test_stored_units_yield_to_a_stated_unit(tmp_path):
    assert value(log(tmp_path, "v [m/s]"), "v", "km/h", stored_units={"v": "mph"}) == 180
    with pytest.raises(SettingsError, match="stored_units takes"):
        value(tmp_path, "v", "km/h", stored_units={"w": "mph"})


def test_a_twin_without_a_unit_keeps_the_unit_of_the_other(tmp_path):
    path = log(tmp_path, "Speed (mph)", "Speed (GPS)")
    assert value(path, "Speed (mph)", "km/h") == pytest.approx(MPH)


@pytest.mark.parametrize(
    ("header", "cells"),
    [
        ("name,value", "Temp F,50"),
        ("Temp F,unit", "50,°F"),
        ("Temp F unit,Temp F", "degF,50"),
    ],
)
def test_units_are_found_in_every_layout(table, header, cells):
    path = table(f"time [s],{header}", (f"{n},{cells}" for n in range(3)))
    assert value(path, "Temp F", "°C") == pytest.approx(10)


def test_a_column_of_units_belongs_to_its_signal(table):
    path = table("time [s],value,unit,v,v_unit", (f"{n},50,mV,50,m/s" for n in range(3)))
    assert read_trips(path, {"value": "mV", "v": "km/h"}, rate=1)[0].values[0].tolist() == [50, 180]
    assert [each.unit for each in read_log(path).signals] == ["mV", "m/s"]


@pytest.mark.parametrize(
    ("heading", "name", "cell"),
    [("v [km/h]", "v", "mph"), ("v_kmh", "v_kmh", "mph"), ("v [km/h]", "v", "0.1")],
)
def test_a_row_of_units_may_contradict_a_heading(tmp_path, reports, heading, name, cell):
    path = write(tmp_path / "a.csv", f"time,{heading},w\ns,{cell},V", ["0,50,1", "1,50,1"])
    with pytest.raises(NoDataError, match=f"{cell}.*stored_units="):
        value(path, name, "km/h")
    assert reports[0].is_ambiguous
    assert value(path, name, "km/h", stored_units={name: "m/s"}) == 180
    assert value(path, "w", "mV") == 1000


def test_a_name_in_a_dbc_file_is_no_unit_without_the_argument(tmp_path):
    (dbc := tmp_path / "car.dbc").write_text(
        'VERSION ""\nBO_ 4 M: 2 ECU\n SG_ Speed_mph : 0|16@1+ (1,0) [0|0] "" ECU\n'
    )
    write_frames(path := tmp_path / "a.asc", [frame(n, 4, [50, 0]) for n in range(3)])
    with pytest.raises(NoDataError, match="stored_units="):
        value(path, "Speed_mph", "km/h", dbc=dbc)
    stored = {"Speed_mph": "mph"}
    assert value(path, "Speed_mph", "km/h", dbc=dbc, stored_units=stored) == pytest.approx(MPH)
