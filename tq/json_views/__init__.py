"""JSON representations of replies, shared by the REST API and `tq-admin`.

Each view is one table of fields, from which its encoder and its OpenAPI schema derive. To report another
value, add a row and run `scripts/dashboard_types.py`.

Timestamps are ISO 8601 UTC with milliseconds, bytes are base64, ids are UUID strings, and missing values are
null.
"""

from tq.json_views.values import cause_name, iso_timestamp
from tq.json_views.view import Document

__all__ = ["Document", "cause_name", "iso_timestamp"]
