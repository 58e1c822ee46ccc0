"""The workload `mounts`: programs on mounts and clients of the SDK share one small tree.

- `scene.py`: what the seed chooses, and the phases of a run. `limits.py` shrinks the product.
- `machine.py`: a mount, behind the kernel of `kernel.py` and the modules that it imports.
- `routines.py`: what programs do, with the recorded system calls of `program.py`.
- `sdk_client.py`: what the other clients do.
- `faults.py`: what goes wrong. `rare_events.py` counts what a run reaches, and lets faults aim.
- `record.py`: what all of them did and saw. `reference.py`: what the reference model shows.
- `judges/` compare the two, and `guards.py` checks promises inside the product.
"""
