"""Any state returns exactly, or is refused when it is saved."""

import itertools
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from importlib.util import find_spec
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st
from tests.libraries.states import Box, net, shown, train

from nokv.errors import InvalidArgument
from nokv.torch import Buffers, Checkpoints, PerRank

pytestmark = pytest.mark.cluster

Pair = namedtuple("Pair", "a b")  # noqa: PYI024
KEYS = st.sampled_from(["a", "b", "a.b", "", "0", "0'", "state", 0, 1, -1, 0.5, None, (1, "a")])
TENSORS = st.builds(
    lambda shape, dtype, fill: torch.full(shape, fill).to(dtype),
    st.lists(st.integers(0, 2), max_size=2),
    st.sampled_from([torch.bool, torch.int64, torch.bfloat16, torch.float32]),
    st.integers(0, 9),
)
LEAVES = TENSORS | st.sampled_from([None, 0, 1.5, "x", b"", (), frozenset({1})])


def containers(inner):
    dicts, lists = st.dictionaries(KEYS, inner, max_size=3), st.lists(inner, max_size=3)
    other = dicts.map(OrderedDict) | dicts.map(lambda one: defaultdict(list, one))
    return st.one_of(dicts, lists, other, lists.map(tuple), st.builds(Pair, inner, inner))


PHASES = Phase.explicit, Phase.generate, Phase.shrink
PLAIN = st.recursive(LEAVES, containers, max_leaves=10)
ANY = st.recursive(
    LEAVES, lambda one: containers(one) | one.map(Box) | one.map(PerRank), max_leaves=10
)


def blank(value):
    """Return a value as a new job has it."""
    if isinstance(value, Box | PerRank):
        return type(value)(blank(value.value))
    if isinstance(value, dict):
        (found := value.copy()).update({key: blank(one) for key, one in value.items()})
        return found
    if isinstance(value, list | tuple):
        return getattr(value, "_make", type(value))(map(blank, value))
    return torch.zeros_like(value) if isinstance(value, torch.Tensor) else "blank"


def test_any_nested_state_returns_exactly(top):
    run, steps = Checkpoints(top, keep=1), itertools.count()

    @settings(
        max_examples=100, deadline=None, suppress_health_check=list(HealthCheck), phases=PHASES
    )
    @given(ANY, PLAIN, PLAIN)
    @example([{}], {"a.b": 1, "a": {"b": 2}, 0: 3, "0": 4, "0'": [None, {}]}, {"0": [{}]})
    def check(alike, plain, before):
        saved = {"alike": alike, "new": plain, "changed": Box({"in": plain})}
        state = {"alike": blank(alike), "new": None, "changed": Box({"in": before})}
        step = next(steps)
        (run.async_save if step % 2 else run.save)(saved, step)
        run.load(state)
        assert shown(state) == shown(saved)

    check()


def resumed(top, saved, new):
    Checkpoints(top).save({"it": saved}, 1)
    Checkpoints(top).load(state := {"it": new})
    return state["it"]


@pytest.mark.parametrize("new", [0, {}, [{}], torch.ones(1)])
def test_a_missing_name_of_an_object_raises(top, new):
    model = net(1)
    with pytest.raises(RuntimeError, match=r"it\.1\.b"):
        resumed(top, [net(0), Box({"a": 1})], [model, Box({"a": 0, "b": new})])
    assert shown(model.state_dict()) == shown(net(1).state_dict())


def test_plain_dicts_and_wrapped_models_get_only_their_own_tensors(top):
    saved = {"a": torch.ones(1), "b": 2}
    assert resumed(top, saved, {"a": torch.zeros(1)}) == {"a": 1}
    assert resumed(top, saved, {"c": 0}) == saved
    whole, part = Box({"m": net(0).state_dict()}), Box({"m": net(1)[:1].state_dict()})
    assert list(resumed(top, whole, part).value["m"]) == ["0.weight", "0.bias"]
    with pytest.raises(RuntimeError):
        resumed(top, part, whole)


def test_values_that_begin_as_one_tensor_return_apart(top):
    zeros, model = torch.zeros(2), net(1)
    saved = [net(0), Box([torch.ones(2), torch.rand(2), torch.rand(8)])]
    assert shown(resumed(top, saved, [model, Box([zeros, zeros, model[0].bias.data])])) == shown(
        saved
    )


def test_the_best_weights_do_not_overwrite_the_model(top):
    def tied(seed):
        model = net(seed)
        model[1].weight = model[0].weight
        return model

    saved, model = [tied(2).state_dict(), tied(0)], tied(1)
    assert shown(loaded := resumed(top, saved, [model.state_dict(), model])) == shown(saved)
    assert loaded[1] is model
    own = resumed(top, saved[0], model.state_dict())
    assert own["1.weight"].data_ptr() == model[0].weight.data_ptr()


@pytest.mark.parametrize(
    "hold", [lambda one: SimpleNamespace(m=[one]), lambda one: (*one.parameters(),)]
)
def test_a_model_in_a_pickled_value_is_restored(top, hold):
    resumed(top, hold(net(0)), hold(model := net(1)))
    assert shown(model) == shown(net(0))


def test_buffers_and_sums_that_a_job_replaces_return(top):
    def make():
        (model := net(0)).register_buffer("center", None)
        return [model, Buffers(model), torch.tensor(0)]

    saved = make()
    saved[0].center, saved[2] = torch.rand(3), torch.tensor(0.5)
    assert shown(resumed(top, saved, make())) == shown(saved)
    assert shown(resumed(top, saved[0], make()[0])) == shown(saved[0])


def test_an_optimizer_must_have_the_groups_that_were_added(top):
    saved, new = ([one, torch.optim.Adam(one[0].parameters())] for one in (net(0), net(1)))
    saved[1].add_param_group({"params": saved[0][1].parameters()})
    with pytest.raises(InvalidArgument):
        resumed(top, saved, new)


def test_generators_and_lazy_modules_are_restored_in_place(top):
    def make(seed):
        return [
            torch.Generator().manual_seed(seed),
            random.Random(seed),
            np.random.default_rng(seed),
        ]

    def draw(found):
        return torch.rand(1, generator=found[0]), found[1].random(), found[2].random()

    resumed(top, dict(enumerate(make(1))), dict(enumerate(new := make(2))))
    assert draw(new) == draw(make(1))
    assert shown(resumed(top, net(0)[0], torch.nn.LazyLinear(8))) == shown(net(0)[0])
    assert resumed(top, Counter(a=2), Counter(a=1)) == Counter(a=2)


def test_what_cannot_return_is_refused(top):
    with pytest.raises(InvalidArgument):
        Checkpoints(top).save({"a": deque([PerRank(1)])}, 1)
    with pytest.raises(InvalidArgument):
        resumed(top, net(0), net(0).to("meta"))


class Delegating:
    def __init__(self, parameters):
        self.inner = torch.optim.Adam(parameters)

    def __getattr__(self, name):
        return getattr(self.inner, name)


OPTIMIZERS = [torch.optim.NAdam, torch.optim.Adafactor, torch.optim.LBFGS, Delegating]
if find_spec("torchao"):
    from torchao.optim import AdamW8bit

    OPTIMIZERS.append(AdamW8bit)


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_an_optimizer_resumes_exactly_and_is_never_stepped(top, kind):
    def make():
        model = net(0, width=512).to(torch.bfloat16 if kind is torch.optim.NAdam else torch.float32)
        model.unused = torch.nn.Parameter(model[0].bias.clone())
        return {"model": model, "optimizer": kind(model.parameters())}

    run, whole, state = Checkpoints(top), make(), make()
    with torch.compiler.set_stance("force_eager"):
        for step in range(3):
            run.async_save(state, step)
            assert shown(state) == shown(whole)
            run.load(state := make())
            assert shown(state) == shown(whole)
            train(**state)
            train(**whole)


def test_moments_follow_the_names_of_their_parameters(top):
    def make(order):
        model = net(0)
        return {"model": model, "optimizer": torch.optim.Adam(list(model.parameters())[::order])}

    train(**(saved := make(1)))
    assert train(**resumed(top, saved, make(-1))) == train(**saved)
