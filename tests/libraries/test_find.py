"""`find` reads the files that real libraries write."""

from __future__ import annotations

import io

import pyarrow as pa
from pyarrow import parquet
from tests.unit.agent.index.test_fields import fields


def test_parquet_has_its_outermost_columns_and_no_descriptions_by_libraries() -> None:
    nested = {"loss": [0.5] * 9, "val.loss": [{"a": {"b": 1}}] * 9, "tags": [["x", "y"]] * 9}
    table = pa.table(nested, metadata={"run": "7", "pandas": '{"columns": []}'})
    file = io.BytesIO()
    parquet.write_table(table, file, row_group_size=3, write_statistics=False)
    assert fields("parquet", file.getvalue()) == {
        "run": "7",
        "rows": 9,
        "columns": "loss,val.loss,tags",
        "row_groups": 3,
    }
