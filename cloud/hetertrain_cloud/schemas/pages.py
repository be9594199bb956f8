"""The pages in which the API returns its lists."""

from pydantic import BaseModel, Field


class Page[T](BaseModel):
    """A page of a list. Request the next one with ``cursor``."""

    items: list[T]
    next_cursor: str | None = Field(description="null: this is the last page")


class CountedPage[T](Page[T]):
    """A page of a list whose length is known."""

    total: int
