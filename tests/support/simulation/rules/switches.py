"""Two ways to switch a rule off: with other numbers, or with an edit of its formula.

Each returns a function without arguments, which gives a context in which the rule is off for the
whole process.
"""

import inspect
from contextlib import contextmanager
from textwrap import dedent
from types import CodeType

from hetertrain_core.learning.recipe import RECIPE


def numbers(part, **values):
    """Change numbers in a part of the recipe. Unlike ``Recipe.vary``, this also reaches the code
    that is not handed a recipe.
    """

    @contextmanager
    def switch():
        rules = getattr(RECIPE, part)
        before = {name: getattr(rules, name) for name in values}
        try:
            _assign(rules, values)
            yield
        finally:
            _assign(rules, before)

    return switch


def _assign(rules, values):
    for name, value in values.items():
        object.__setattr__(rules, name, value)


def edit(function, old, new):
    """Replace a text in the source of a function or property.

    Raises:
        LookupError: on entering, if the source does not have that text exactly once.
    """
    function = inspect.unwrap(getattr(function, "fget", getattr(function, "__func__", function)))

    @contextmanager
    def switch():
        source, before = dedent(inspect.getsource(function)), function.__code__
        if source.count(old) != 1:
            raise LookupError(f"{function.__qualname__} must contain {old!r} once")
        module = compile(source.replace(old, new), before.co_filename, "exec")
        codes = (each for each in module.co_consts if isinstance(each, CodeType))
        function.__code__ = next(each for each in codes if each.co_name == before.co_name)
        try:
            yield
        finally:
            function.__code__ = before

    return switch
