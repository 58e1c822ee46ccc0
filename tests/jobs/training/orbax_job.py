"""The recipe for Orbax in training.md. Each start trains one more step, and prints its state."""

import jax.numpy as jnp
import orbax.checkpoint as ocp


def train(state):
    step = int(state["step"]) + 1
    return {"weights": state["weights"] * 2 + step, "step": jnp.array(step)}, step


def start(state):
    options = ocp.CheckpointManagerOptions(max_to_keep=3)
    with ocp.CheckpointManager("/mnt/ai/team/run", options=options) as run:
        if run.latest_step() is not None:
            state = run.restore(run.latest_step(), args=ocp.args.StandardRestore(state))
        state, step = train(state)
        run.save(step, args=ocp.args.StandardSave(state))
    return int(state["weights"][-1])


if __name__ == "__main__":
    print(*(start({"weights": jnp.arange(100_001), "step": jnp.array(0)}) for _ in range(2)))
