"""The numbers by which tokens name workspaces. A scope follows what replaces its view."""

from __future__ import annotations

from dataclasses import replace

from nokv.errors import InvalidArgument
from nokv.types.tokens import FindScopes, MakeScope, ScopeMade, ScopesReply
from nokv.types.values import Scope, ScopeKind
from nokv_model.core.access import Resolver
from nokv_model.core.state import State
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode
from nokv_model.ops.views import convert


def make_scope(step: Step, op: MakeScope) -> ScopeMade:
    """Give a workspace or clone a scope number, unless it has one."""
    state, directory = step.state, Resolver(step.forest, step.caller).parent(op.at)
    if not directory.view and step.forest.tree_of(directory):
        leased = {(one.view, one.inode) for each in state.sessions.values() for one in each.leases}
        if not any(one.key in leased for one in step.forest.walk(directory) if not one.view):
            directory = convert(step, directory)
    if _reachable_root(state, directory.view) is not directory:
        raise InvalidArgument("not the root of a view")
    number = state.views[directory.view].scope or directory.view
    _assign(state, number, directory.view)
    return ScopeMade(number)


def follow(step: Step, version: int) -> int:
    """Pass scopes on at the end of a command, and return its last version.

    A plain directory becomes a workspace first, which takes a version of its own.
    """
    state = step.state
    for old, key in step.successors:  # a conversion extends the list
        scope, heir = state.views[old].scope, step.forest.inodes.get(key)
        if state.scopes.get(scope) != old or _reachable_root(state, old):
            continue
        view = key[0]
        if key != state.root_of(view):
            if heir is None or not step.forest.is_shown(heir):
                continue
            version += 1
            view = convert(replace(step, version=version), heir).view
        if not state.views[old].dead:
            state.views[old] = replace(state.views[old], scope=0)
        _assign(state, scope, view)
    return version


def find_scopes(state: State, cluster_ns: int, read: FindScopes) -> ScopesReply:
    """Return the path or the snapshot's name of each scope that is active."""
    snapshots = (one for one in state.snapshots.values() if not one.is_over(cluster_ns))
    names = {one.number: one.name.encode() for one in snapshots}

    def place(scope: Scope) -> bytes:
        if scope.kind == ScopeKind.SNAPSHOT:
            return names.get(scope.number, b"")
        root = _reachable_root(state, state.scopes.get(scope.number, 0))
        return state.forest.path(root) if root else b""

    return ScopesReply(tuple(map(place, read.scopes)))


def _reachable_root(state: State, view: int) -> Inode | None:
    root = state.forest.inodes.get(state.root_of(view))
    return root if view and root and state.forest.is_shown(root) else None


def _assign(state: State, scope: int, view: int) -> None:
    state.scopes.pop(state.views[view].scope, None)
    state.scopes[scope] = view
    state.views[view] = replace(state.views[view], scope=scope)
