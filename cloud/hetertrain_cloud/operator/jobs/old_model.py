"""What ``--initial-model`` names: a file on this machine, or a version or release in the cloud."""

import argparse
import re
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from hetertrain._export import WEIGHTS
from hetertrain._task.names import names_beside
from hetertrain_cloud.client import routes
from hetertrain_cloud.operator.access.login import connect
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.schemas.job_specification import IN_CLOUD_PATTERN
from hetertrain_cloud.store.model_names import with_names
from hetertrain_core.base.errors import SettingsError

FORMS = "a safetensors file, job:NAME, job:NAME@VERSION or release:NAME"


def is_in_cloud(source: str | Path | None) -> bool:
    """Tell whether an initial model is a job's version or a release."""
    return re.fullmatch(IN_CLOUD_PATTERN, str(source)) is not None


@contextmanager
def old_model(source: str | Path | None, client: Client | None = None) -> Iterator[Path | None]:
    """Give the file of an initial model for a block, with its names in its metadata.

    Without a ``client``, jobs and releases are those of the login's control plane.

    Raises:
        ControlError: the cloud has no such job, version or release.
        SettingsError: there is no such file.
    """
    if source is None:
        yield None
        return
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hetertrain-start-")))
        if is_in_cloud(source):
            client = client or stack.enter_context(connect(argparse.Namespace(url=None)))
            client.http.download(routes.download_initial_model(str(source)).path, folder / WEIGHTS)
            yield folder / WEIGHTS
        elif (file := Path(source)).is_file():
            yield with_names(file, names_beside(file), folder)
        else:
            raise SettingsError(f"there is no initial model {source}: give {FORMS}")
