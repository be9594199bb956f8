"""``--scaling``: a question's means and standard deviations as a task's parameters."""

import argparse
import json
from collections.abc import Container
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent, parse
from hetertrain_cloud.operator.access.login import connect
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import printable
from hetertrain_core.protocol import topics

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.queries import QuestionShown

SCALING: dict[str, Any] = {
    "metavar": "QUESTION",
    "help": "set the parameters COLUMN_mean and COLUMN_std from a result of stats: the query's "
    "name, or a FILE.json that its --json has printed",
}
"""How the flag is declared."""


def scaling_parameters(
    source: str | None, given: Container[str], client: Client | None = None
) -> dict[str, float]:
    """Return the parameters that follow from a result, except the ``given`` ones.

    Without a ``client``, a question's name is looked up at the control plane of the login.

    Raises:
        SettingsError: there is no such result, or noise swamps a figure that is needed.
    """
    if source is None:
        return {}
    # Too slow to import for --help.
    from hetertrain_cloud.decisions.private_estimates import ColumnFigures
    from hetertrain_core.privacy.records import explain
    from hetertrain_core.privacy.statistics import parameter_stem

    try:
        question = _read(source, client)
        if question.result is None:
            raise SettingsError(f"{source} has no result: it is {printable(str(question.state))}")
        columns = [ColumnFigures.model_validate(as_sent(each)) for each in question.result]
    except (ValueError, AttributeError, TypeError) as error:
        text = f"{source} is not what hetertrain query show --json prints: {explain(error)}"
        raise SettingsError(text) from error
    found: dict[str, float] = {}
    for column in columns:
        for kind, figure in (("mean", column.mean), ("std", column.std)):
            name = f"{parameter_stem(column.name)}_{kind}"
            if name in found:
                raise SettingsError(f"two columns of {source} would set the parameter {name}")
            if name in given:
                continue
            if figure.value is None or figure.is_swamped:
                raise SettingsError(
                    f"noise dominates {name} in {source} ({figure.low:.4g} to {figure.high:.4g}): "
                    f"ask again with more vehicles or a higher ε, or give --set {name}=VALUE"
                )
            found[name] = figure.value
    return found


def _read(source: str, client: Client | None) -> QuestionShown:
    if source.lower().endswith(".json") or not topics.is_name(source):
        text = read_text(Path(source), "the result of a query")
        return parse(routes.show_query.model(), json.loads(text))
    if client is not None:
        return client.send(routes.show_query(source))
    with connect(argparse.Namespace(url=None)) as own:
        return own.send(routes.show_query(source))
