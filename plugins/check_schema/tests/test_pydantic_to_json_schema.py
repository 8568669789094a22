"""A pydantic model becomes the schema of a typed folder."""

from __future__ import annotations

import asyncio
import json
from decimal import Decimal

import pytest
from pydantic import (
    UUID4,
    BaseModel,
    Field,
    FutureDate,
    Json,
    PositiveInt,
    SecretStr,
    StrictInt,
    create_model,
    field_validator,
)
from pydantic_settings import BaseSettings
from raftkv_check_schema.pydantic_to_json_schema import schema_of, unchecked
from raftkv_check_schema.subprocess_client import Validator


class Database(BaseModel, extra="forbid"):
    host: str
    port: int = Field(alias="tcp-port")


class Settings(BaseSettings):
    pool: PositiveInt
    pool_name: str = "hunter2"
    password: SecretStr = Field(min_length=10)
    price: Decimal
    db: Database | None
    shards: dict[str, Database]
    replicas: list[Database]

    @field_validator("pool_name")
    @classmethod
    def strip(cls, name: str) -> str:
        return name.strip()


GOOD = {"pool": 1, "pool_name": "a", "db": None, "DB/TCP-port": 1, "shards/eu/host": "a", "note": 1, "price": "1.10"}
BAD = {
    "POOL": 0,
    "pool/a": 1,
    "password": "hunter2",
    "db/tcp-port": "hunter2",
    "db/hots": "hunter2",
    "shards/eu/host": [],
    "replicas": [{"host": "hunter2"}],
}


def test_each_key_is_validated_against_its_model_field() -> None:
    """Neither the schema nor a fault shows a value."""
    schema = json.dumps(schema_of(Settings)).encode()

    async def faults(keys: dict[str, object]) -> dict[str, str]:
        validator = Validator()
        try:
            return {
                key: await validator.find_error(schema, json.dumps(keys[key]).encode(), key.encode()) for key in keys
            }
        finally:
            await validator.close()

    assert asyncio.run(faults(GOOD)) == dict.fromkeys(GOOD, "")
    refused = asyncio.run(faults(BAD))
    assert all(refused.values()), refused
    assert "hunter2" not in f"{refused}{schema!r}"


def test_pydantic_validators_are_reported_as_unchecked() -> None:
    """Plain fields are not."""
    assert "Python validators in pool_name" in unchecked(Settings)
    assert "Python validators in pool" not in unchecked(Settings)


@pytest.mark.parametrize("kind", [dict[int, int], FutureDate, UUID4, Json[int], StrictInt])
def test_field_types_that_json_schema_cannot_fully_validate_are_reported(kind: object) -> None:
    """For these types, the store accepts values that would stop the application's next start."""
    assert unchecked(create_model("Model", x=(kind, ...), __config__={"populate_by_name": True}))[1:] == [
        "Python validators in x",
        "keys that use a field's name instead of its alias in the model",
    ]
