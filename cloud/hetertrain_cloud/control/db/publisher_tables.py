"""The table of the publishers' list."""

from sqlalchemy import LargeBinary
from sqlalchemy.orm import Mapped, mapped_column

from hetertrain_cloud.control.db.tables import Table


class ListOfPublishers(Table):
    """The signed list that assignments carry; one row, from the first revocation on."""

    __tablename__ = "publisher_list"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    frame: Mapped[bytes] = mapped_column(LargeBinary)
