"""`/openapi.json`: the API of a listener as OpenAPI 3.1, generated from the routes' descriptions."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cached_property
from typing import Any, Final

import msgspec
from falcon.asgi import Response

import raftkv_core
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages.parameters import HEADERS, PARAMETERS
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import JSON, OCTETS
from raftkv_transport_http_falcon.api.messages.schemas import Problem, Status
from raftkv_transport_http_falcon.api.route_decorators import ANY_REQUEST, ERRORS, Answer, Operation, reports
from raftkv_transport_http_falcon.problems import CONTENT_TYPE, title_of

__all__ = ["ManagementOpenapiResource", "OpenapiResource", "document"]

_PATH_PARAMETER: Final = re.compile(r"\{(\w+)\}")
"""The parameter at the end of a path."""
_LINK: Final = re.compile(r"\[([^]]+)\]\([^)]*\)")
"""A Markdown link. It is replaced by its text, as its target is a page of the documentation."""


class OpenapiResource(Resource):
    """GET `/openapi.json` of the clients' listener."""

    LISTENER = "http"

    @reports("get the OpenAPI 3.1 description of this API", Answer(200, {JSON: Status}), right="any")
    async def on_get(self, _req: Request, resp: Response) -> None:
        resp.data = self._encoded
        resp.content_type = JSON

    @cached_property
    def _encoded(self) -> bytes:
        return msgspec.json.encode(document(self.LISTENER, self._service.paths[self.LISTENER])) + b"\n"


class ManagementOpenapiResource(OpenapiResource):
    """GET `/openapi.json` of the management listener."""

    LISTENER = "management"


def document(listener: str, served: Mapping[str, Mapping[str, Operation]]) -> dict[str, Any]:
    """Build the OpenAPI document of one listener. `served`: its operations by path and method."""
    operations = [operation for methods in served.values() for operation in methods.values()]
    paths = {
        path: {method.lower(): _describe_operation(path, method, operation) for method, operation in methods.items()}
        for path, methods in served.items()
    }
    contents = [answer.content for operation in operations for answer in operation.answers]
    contents += [operation.body or {} for operation in operations]
    shapes = [shape for content in contents for shape in content.values() if shape is not None]

    parameters = {name: _parameter(name) for name in PARAMETERS}
    headers = {name: {"description": text, "schema": _schema(kind)} for name, (kind, text) in HEADERS.items()}
    error_responses = {
        str(status): {
            "description": _describe_errors(status),
            "content": {CONTENT_TYPE: {"schema": _schema(Problem)}},
        }
        for status in sorted({cause.status for cause in ERRORS})
    }

    return {
        "openapi": "3.1.0",
        "info": {
            "title": f"RaftKV ({listener})",
            "version": raftkv_core.__version__,
            "description": "A strongly consistent, durable, replicated key-value store",
        },
        "security": [{}, {"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": _schemas((Problem, *shapes))[1],
            "parameters": parameters,
            "headers": headers,
            "responses": error_responses,
        },
    }


def _describe_operation(path: str, method: str, operation: Operation) -> dict[str, Any]:
    """Return OpenAPI's description of one method of a path."""
    responses = _describe_responses(operation, method)
    parameters: list[dict[str, Any]] = [{"$ref": f"#/components/parameters/{name}"} for name in operation.parameters]
    path_parameter = _PATH_PARAMETER.search(path)
    if path_parameter:
        parameters.append(_describe_path_parameter(path_parameter[1]))

    described: dict[str, Any] = {
        "summary": _strip_links(operation.what),
        "x-right": operation.right,
        "parameters": parameters,
        "responses": responses,
    }
    if operation.body is not None:
        described["requestBody"] = {"required": True, "content": _content(operation.body)}
    return described


def _describe_responses(operation: Operation, method: str) -> dict[str, Any]:
    """Return OpenAPI's description of an operation's own responses and its errors, by status."""
    responses = {str(answer.status): _describe_response(answer, method) for answer in operation.answers}
    for status in sorted(ANY_REQUEST | operation.errors):
        response = responses.setdefault(str(status), {"$ref": f"#/components/responses/{status}"})
        if "content" in response:
            # The route also uses this status itself: the 503 of /readyz is plain text or a problem document.
            response["content"][CONTENT_TYPE] = {"schema": _schema(Problem)}
    return responses


def _describe_path_parameter(name: str) -> dict[str, Any]:
    any_text = {"schema": {"type": "string", "minLength": 1}}
    description = _parameter(name) if name in PARAMETERS else any_text
    return {**description, "name": name, "in": "path", "required": True}


def _parameter(name: str) -> dict[str, Any]:
    kind, text = PARAMETERS[name]
    place = "header" if "-" in name else "query"
    plain = name.partition(".")[0]
    return {"name": plain, "in": place, "description": text, "schema": _schema(kind)}


def _describe_response(answer: Answer, method: str) -> dict[str, Any]:
    described: dict[str, Any] = {"description": title_of(answer.status)}
    if answer.headers:
        described["headers"] = {name: {"$ref": f"#/components/headers/{name}"} for name in answer.headers}
    if answer.content and method != "HEAD":
        described["content"] = _content(answer.content)
    return described


def _content(content: Mapping[str, Any]) -> dict[str, Any]:
    """Build an OpenAPI `content` object with a schema for every media type.

    Client generators drop a body that has no schema, or no concrete media type. They also unite the types of all
    media, so every other encoding of a JSON document, such as msgpack, gets the schema of that document.
    """
    content = {name: shape or content.get(JSON) for name, shape in content.items()}
    return {
        name: {"schema": _raw_schema(name) if shape is None else _schema(shape)} for name, shape in content.items()
    }


def _raw_schema(media_type: str) -> dict[str, Any]:
    if media_type == OCTETS:
        return {"type": "string", "format": "binary"}
    return {"type": "string"} if media_type.startswith("text/plain") else {}


def _schema(kind: Any) -> dict[str, Any]:
    return _schemas((kind,))[0][0]


def _schemas(kinds: tuple[Any, ...]) -> tuple[tuple[dict[str, Any], ...], dict[str, Any]]:
    """The schema of each type, and the schemas that they refer to by name."""
    schemas = msgspec.json.schema_components(kinds, ref_template="#/components/schemas/{name}")
    _add_number_formats(schemas)
    return schemas


def _add_number_formats(schema: Any) -> None:
    """Declare all numbers in a JSON schema, at any depth, as 64 bits wide, because client generators assume 32."""
    if isinstance(schema, dict):
        if schema.get("type") == "integer":
            schema.setdefault("format", "int64")
        elif schema.get("type") == "number":
            schema.setdefault("format", "double")
        _add_number_formats(list(schema.values()))
    elif isinstance(schema, list | tuple):
        for child in schema:
            _add_number_formats(child)


def _describe_errors(status: int) -> str:
    """Return the title of an error status, followed by a Markdown list of its codes and their causes."""
    items = [f"- {cause.codes_as_markdown}: {cause.description}" for cause in ERRORS if cause.status == status]
    return _strip_links("\n".join([f"{title_of(status)}.\n", *items]))


def _strip_links(text: str) -> str:
    return _LINK.sub(r"\1", text)
