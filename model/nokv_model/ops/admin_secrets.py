"""Changes of the admin secret. The model keeps the commands that have taken effect."""

from __future__ import annotations

from nokv.errors import InvalidArgument, PredicateFailed, ResultTooLarge
from nokv.types import limits
from nokv.types.admin_secrets import AdminSecrets, BeginSecretChange, FinishSecretChange
from nokv.types.results import Done
from nokv_model.core.state import State
from nokv_model.core.step import Step


def check(op: BeginSecretChange) -> None:
    """Raise InvalidArgument for an invalid hash."""
    if {len(op.current), len(op.new)} != {32}:
        raise InvalidArgument("an invalid hash")


def begin(step: Step, op: BeginSecretChange) -> Done:
    """Let a second secret be valid."""
    if step.forest.shard:
        raise InvalidArgument("only shard 0 has admin secrets")
    known = read_secrets(step.state)
    if (known.step - 1, known.pending) == (op.step, op.new):
        return Done()
    if op.step != known.step or (known.step and op.current != known.digests[-1]):
        raise PredicateFailed("another change came first")
    if op.new in (op.current, *known.digests):
        raise InvalidArgument("a used secret")
    if len(known.digests) >= limits.ADMIN_SECRETS_MAX:
        raise ResultTooLarge("too many secrets")
    step.state.secret_changes += (op,)
    return Done()


def finish(step: Step, op: FinishSecretChange) -> Done:
    """End the secret in force, if the last change has begun this one."""
    match step.state.secret_changes:
        case (*_, BeginSecretChange() as last) if (last.step + 1, last.new) == (op.step, op.new):
            step.state.secret_changes += (op,)
        case (*_, last) if last == op:
            pass
        case _:
            raise PredicateFailed("that change has not begun")
    return Done()


def read_secrets(state: State) -> AdminSecrets:
    """Return the hashes that the changes have led to."""
    changes = state.secret_changes
    first = [one.current for one in changes[:1] if isinstance(one, BeginSecretChange)]
    later = [one.new for one in changes if isinstance(one, FinishSecretChange)]
    pending = [one.new for one in changes[-1:] if isinstance(one, BeginSecretChange)]
    return AdminSecrets(len(changes), (*first, *later), b"".join(pending))
