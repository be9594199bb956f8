"""Parameters that decide a model's tensors, which a package holds as its task's defaults.

A trainer builds its model before it hears the job's parameters, so those cannot change its shapes.
"""

from collections.abc import Mapping
from typing import Any

from hetertrain._task.interface import Task


def with_defaults(task_class: type[Task], values: Mapping[str, Any]) -> type[Task]:
    """Return a subclass of the same name, whose parameters have these validated defaults."""
    from pydantic import Field, create_model

    base = task_class.Parameters
    assert base is not None, "it has these parameters"
    fields: dict[str, Any] = {
        name: (field.rebuild_annotation(), Field(values[name], description=field.description))
        for name, field in base.model_fields.items()
        if name in values
    }
    own = {
        "Parameters": create_model(base.__name__, __base__=base, __doc__=base.__doc__, **fields),
        "__module__": task_class.__module__,
    }
    return type(task_class.__name__, (task_class,), own)
