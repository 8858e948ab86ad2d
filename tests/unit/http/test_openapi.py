"""The OpenAPI description: complete, with valid references, and consistent with the served paths."""

import json
import re

from kvstore.member.http.openapi import document, document_html, document_json
from kvstore.member.http.paths import table


def test_every_path_is_described():
    paths = document()["paths"]
    assert set(table()) <= set(paths)
    assert {"/version", "/health", "/livez", "/readyz", "/writez"} <= set(paths)
    assert paths["/v3/kv/lease/revoke"]["post"]["deprecated"]


def test_references_are_valid_and_operation_ids_unique():
    text = document_json()
    schemas = json.loads(text)["components"]["schemas"]
    assert set(re.findall(r'"#/components/schemas/([^"]+)"', text)) <= set(schemas)
    names = [item["post"]["operationId"] for item in document()["paths"].values() if "post" in item]
    assert len(names) == len(set(names))


def test_fields():
    fields = document()["components"]["schemas"]["etcdserverpb.RangeRequest"]["properties"]
    assert fields["range_end"] == {"type": "string", "format": "byte", "contentEncoding": "base64"}
    assert fields["sort_order"]["enum"] == ["NONE", "ASCEND", "DESCEND"]
    assert fields["limit"]["pattern"] == "^-?[0-9]{1,19}$"


def test_page_lists_every_path():
    page = document_html()
    assert all(f"POST {path}<" in page for path in table())
