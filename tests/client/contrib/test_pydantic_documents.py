"""`json=` stores pydantic's models."""

from __future__ import annotations

from datetime import date

import pytest
from pydantic import BaseModel, Field, SecretStr

from raftkv_client import Entry
from raftkv_client.values import value_of


class User(BaseModel, strict=True):
    born: date = Field(alias="dateOfBirth")


def test_model_survives_a_round_trip():
    """Aliases and strict fields work, also inside other values."""
    users = {"ann": User(dateOfBirth=date(2000, 1, 2))}
    entry = Entry("a", value_of(None, users), 1)
    assert (entry.json(), entry.json(dict[str, User])) == ({"ann": {"dateOfBirth": "2000-01-02"}}, users)
    with pytest.raises(ValueError, match="dateOfBirth"):
        entry.json(User)


def test_model_with_a_masked_secret_field_is_refused():
    """pydantic writes asterisks in its place."""

    class Login(BaseModel):
        password: SecretStr

    with pytest.raises(ValueError, match="Login masks its secrets"):
        value_of(None, Login(password="a"))


@pytest.mark.parametrize("way", ["serialization_alias", "validation_alias"])
def test_reading_a_model_with_mismatched_read_and_write_aliases_raises(way):
    """pydantic would skip the stored value, and take the default."""

    class Stock(BaseModel):
        count: int = Field(0, **{way: "Count"})

    class Shop(BaseModel):
        stocks: list[Stock]

    stored = value_of(None, Shop(stocks=[Stock.model_construct(count=5)]))
    with pytest.raises(ValueError, match="Stock writes 'count' as"):
        Entry("a", stored, 1).json(Shop)
