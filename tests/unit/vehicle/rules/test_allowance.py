"""A monthly budget lasts the month, and keeps a reserve."""

from datetime import datetime
from pathlib import Path

import pytest

from hetertrain._data.live.table import SignalTable
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.logging import silent_logger
from hetertrain_vehicle.rules.allowance import Transfers
from hetertrain_vehicle.rules.budgets import BudgetLedger, BudgetLimits
from hetertrain_vehicle.rules.permission import Permission, Permissions
from hetertrain_vehicle.settings import VehicleSettings

MB = 1_000_000
UNSET = datetime(1970, 1, 1)


def june(day: int) -> datetime:
    return datetime(2027, 6, day, 8)


class Car:
    """One life of an agent. In June, 100 MB give training 3 MB a day."""

    def __init__(self, directory: Path, **megabytes: float) -> None:
        self.ledger = BudgetLedger(
            directory, BudgetLimits(megabytes or {"cellular": 100}), silent_logger()
        )
        self.permissions = Permissions((), (), SignalTable(None), self.ledger)

    def use(self, mb: float, wall: datetime, link: str = "cellular", **moving: int) -> Permission:
        self.ledger.count_bytes(link, round(mb * MB), wall)
        self.ledger.save(0.0)  # The minute between ordinary saves never passes.
        return self.permissions.judge(link, 0.0, wall, Transfers(**moving))

    def drive(self, wall: datetime, model_mb: int) -> int:
        """Fetch the model and train while that is allowed; return how many updates were made."""
        if self.use(0, wall).train or self.use(0, wall, awaited_bytes=model_mb * MB).train:
            return 0
        for left in reversed(range(model_mb)):
            if self.use(1, wall, awaited_bytes=left * MB).train:
                return 0
        sizes = {"model_bytes": model_mb * MB, "update_bytes": MB // 4}
        return next(n for n in range(1, 999) if self.use(0.25, wall, num_updates=n, **sizes).train)


def test_training_pauses_with_an_open_link_and_unused_days_carry_over(tmp_path: Path) -> None:
    car = Car(tmp_path)
    assert not car.use(29, june(10)).train
    paused = car.use(5, june(10))
    assert "resumes on day 12" in paused.train
    assert not paused.send
    assert car.use(0, june(11)).train
    assert not car.use(0, june(12)).train


def test_the_reserve_is_for_releases_and_the_budget_is_a_cap(tmp_path: Path) -> None:
    car = Car(tmp_path)
    assert not car.use(88, june(30), update_bytes=MB, model_bytes=9 * MB).train
    assert "reserved" in car.use(1, june(30)).train
    assert not car.use(10, june(30)).send
    assert "used up" in car.use(1, june(30)).send
    assert car.use(0, datetime(2027, 7, 1)) == Permission("", "")


@pytest.mark.parametrize(("model_mb", "num_days"), [(1, 30), (10, 8), (60, 1)])
def test_two_trips_a_day_with_power_cuts_contribute_through_the_month(
    tmp_path: Path, model_mb: int, num_days: int
) -> None:
    days = {d for d in range(1, 31) for _ in range(2) if Car(tmp_path).drive(june(d), model_mb)}
    assert len(days) == num_days
    assert Car(tmp_path).ledger.month_bytes <= 90 * MB


def test_a_model_that_cannot_fit_is_given_up_at_once(tmp_path: Path) -> None:
    car = Car(tmp_path)
    assert "model is larger" in car.use(0, june(1), awaited_bytes=95 * MB).train
    assert "model is larger" in car.use(0, june(1)).train


def test_an_update_does_not_end_a_download_but_borrowing_is_bounded(tmp_path: Path) -> None:
    car = Car(tmp_path)
    assert not car.use(2, june(1), model_bytes=MB).train
    assert not car.use(2, june(1), num_updates=1, awaited_bytes=1).train
    assert car.use(2, june(1), num_updates=1, awaited_bytes=1).train


def test_each_budget_pauses_training_on_its_own_links(tmp_path: Path) -> None:
    car = Car(tmp_path, cellular=100, other=0, any=1000)
    assert "cellular" in car.use(4, june(1)).train
    assert "cellular" in car.use(0, june(1), "none").train
    assert not car.use(0, june(1), "other").train, "it trains offline"
    assert not car.use(20, june(1), "wifi").train
    assert "all links" in car.use(7, june(1), "wifi").train


def test_an_unset_clock_keeps_the_last_day_and_a_jump_leaves_nothing_behind(tmp_path: Path) -> None:
    Car(tmp_path).use(29, june(10))
    car = Car(tmp_path)
    assert not car.use(0, UNSET).train
    assert car.use(2, UNSET).train
    assert not car.use(0, june(30)).train
    assert car.use(0, june(10)).train


def test_a_clock_that_was_never_set_keeps_only_the_reserve(tmp_path: Path) -> None:
    car = Car(tmp_path)
    assert not car.use(89, UNSET).train
    assert "reserved" in car.use(1, UNSET).train


def test_the_reserve_can_be_set_where_there_is_a_budget(tmp_path: Path) -> None:
    settings = VehicleSettings(node="car", reserve_share=0.5, megabytes_per_month={"any": 2})
    ledger = BudgetLedger(tmp_path, settings.limits, silent_logger())
    ledger.count_bytes("wifi", MB, june(30))
    assert "reserved" in ledger.allowance_refusal("wifi", june(30), Transfers())
    with pytest.raises(SettingsError, match="needs megabytes_per_month"):
        VehicleSettings(node="car", reserve_share=0.5).state()
