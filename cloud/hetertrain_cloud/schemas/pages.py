"""The pages in which the API returns its lists."""

from __future__ import annotations

from typing import Generic, TypeVar

from pydantic import BaseModel, Field

T = TypeVar("T")


class Page(BaseModel, Generic[T]):
    """A page of a list. Request the next one with ``cursor``."""

    items: list[T]
    next_cursor: str | None = Field(description="null: this is the last page")


class CountedPage(Page[T], Generic[T]):
    """A page of a list whose length is known."""

    total: int
