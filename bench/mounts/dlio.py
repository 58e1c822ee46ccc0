"""The real `dlio-benchmark` on a plain mount, beside a local filesystem and JuiceFS.

It trains as in MLPerf Storage: PyTorch's loader reads samples, and a sleep replaces the
accelerator. The first run installs it in an environment of its own (3 GB).
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.harness import comparison
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench
from bench.mounts import programs
from nokv.testing.programs import ProgramUnavailable, program

TITLE: Final = "dlio-benchmark: one accelerator, 4 readers, batches of 4 samples of 1 MiB in 50 ms"
PACKAGES: Final = ("dlio-benchmark==2.0.0", "pydftracer==1.0.2")
SAMPLES: Final = 256
"""For each of `--seconds`."""
WORKLOAD: Final = {
    "workflow.evaluation": False,
    "dataset.num_files_eval": 0,
    "dataset.num_subfolders_train": 0,
    "dataset.num_subfolders_eval": 0,
    "dataset.record_length": 1 << 20,
    "reader.batch_size": 4,
    "reader.read_threads": 4,
    "reader.sample_shuffle": "seed",
    "train.epochs": 1,
    "train.computation_time": 0.05,
}
"""Changes to its workload `default`, which reads npz files with PyTorch."""
SHARED_MEMORY: Final = {"MPIR_CVAR_CH4_NETMOD": "ucx", "UCX_TLS": "self,sm"}
"""With these variables MPI opens no network port."""
TIMEOUT_S: Final = 600.0


def _install() -> Path:
    """Return a Python that has dlio-benchmark."""
    python = program("pytorch")
    pip = [str(python), "-m", "pip", "install", "--quiet", "--root-user-action=ignore"]
    # It imports TensorFlow in any case. Its declared dependencies would add gigabytes for CUDA.
    for packages in ["tensorflow-cpu==2.19.1"], ["--no-deps", *PACKAGES]:
        subprocess.run([*pip, "--only-binary=:all:", "--no-warn-conflicts", *packages], check=True)
    return python


def _dlio(python: Path, output: Path, data: Path, samples: int, *, train: bool) -> None:
    """Generate the data set, or train on it. Logs and results are written to `output`."""
    settings = WORKLOAD | {
        "workflow.generate_data": not train,
        "workflow.train": train,
        "dataset.data_folder": data,
        "dataset.num_files_train": samples,
        "output.folder": output,
    }
    options = [f"++workload.{key}={value}" for key, value in settings.items()]
    done = subprocess.run(
        [
            python,
            "-m",
            "dlio_benchmark.main",
            *options,
        ],
        cwd=output,
        env=os.environ | SHARED_MEMORY,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"dlio-benchmark failed in {data}:\n{done.stderr}")


async def run(bench: Bench) -> list[Line]:
    """Train for one epoch in each turn, without cached pages."""
    try:
        python = _install()
    except ProgramUnavailable as error:
        print(f"dlio: NOT MEASURED: {error}")
        return []
    busy = Line("utilisation", "accelerator utilisation", "%")
    rate = Line("samples", "samples", "1/s")
    samples = max(16, round(SAMPLES * bench.seconds))
    with ExitStack() as stack:
        if not (places := programs.places(bench, stack)):
            return []
        output, source = bench.scratch(stack), bench.scratch(stack) / "data"
        _dlio(python, output, source, samples, train=False)
        for turn, column in in_turns(places.tops, bench.repeats, warm_up=0):
            # Each turn has its own copy, so that no mount has read it before.
            data = places.tops[column] / f"data-{turn}"
            shutil.copytree(source, data, copy_function=shutil.copyfile)
            programs.drop_pages([data, *places.stores])
            _dlio(python, output, data, samples, train=True)
            found = json.loads((output / "summary.json").read_text())["metric"]
            busy.add(turn, column, found["train_au_mean_percentage"])
            rate.add(turn, column, found["train_throughput_mean_samples_per_second"])
    comparison.show("dlio", TITLE, bench.facts, [busy, rate])
    return [busy, rate]
