"""Parquet and Arrow files through mappings, and a chunked array."""

import numpy as np
import pyarrow as pa
import zarr
from pyarrow import parquet

table = pa.table({"a": range(100_000), "b": [f"{number % 7}" for number in range(100_000)]})
parquet.write_table(table, "table.parquet", row_group_size=10_000)
print(parquet.read_table("table.parquet", memory_map=True).equals(table))
print(parquet.read_table("table.parquet", memory_map=True, filters=[("a", "<", 9)]).to_pydict())
with pa.OSFile("table.arrow", "wb") as file, pa.ipc.new_file(file, table.schema) as writer:
    writer.write_table(table)
with pa.memory_map("table.arrow") as file:
    print(pa.ipc.open_file(file).read_all().equals(table))

array = zarr.open_array("array.zarr", mode="w", shape=(300, 300), chunks=(100, 100), dtype="i4")
array[:] = np.arange(90_000).reshape(300, 300)
array[50:150, 50:150] = 0
array.resize((400, 300))
print(zarr.open_array("array.zarr", mode="r")[:].sum(axis=1).tolist())
