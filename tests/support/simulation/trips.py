"""Drives the cars of a simulated fleet by hand."""


def run(fleet, seconds):
    until = fleet.clock.now + seconds
    fleet.clock.at(until, lambda: None)
    while fleet.clock.step(until):
        pass


def trip(fleet, car, seconds):
    """Return the steps and the downloaded bytes of a trip."""
    before = car.usage()
    car.start()
    run(fleet, seconds)
    car.driver.keep_progress = lambda _now: None
    car.crash()
    fleet.broker.end_session(car.name)
    run(fleet, 70)
    return car.usage().steps - before.steps, car.usage().bytes_down - before.bytes_down
