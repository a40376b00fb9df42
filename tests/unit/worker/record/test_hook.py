"""A program cannot tell a hooked built-in function from the original by its type."""

import inspect
import pkgutil
import shutil

import pytest

from unbroken.state.discovery.graph import ObjectGraph
from unbroken.worker.record.hook import Hook

QUESTIONS = {
    "equal": lambda function: type(print) == type(function),  # noqa: E721
    "unequal": lambda function: type(print) != type(function),  # noqa: E721
    "equal to another type": lambda function: type(function) == type(shutil.copy),  # noqa: E721
    "listed": lambda function: type(print) in (int, type(function)),
    "has an instance": lambda function: isinstance(print, type(function)),
    "has another instance": lambda function: isinstance(shutil.copy, type(function)),
    "is an instance": inspect.isbuiltin,
    "owner": lambda function: function.__self__,
    "signature": inspect.signature,
}


def pass_on(original, *args):
    return original(*args)


@pytest.mark.parametrize("question", QUESTIONS)
def test_a_hook_answers_as_its_built_in_function(question):
    ask = QUESTIONS[question]
    assert ask(Hook(open, pass_on)) == ask(open)


def test_the_hook_of_a_python_function_is_not_called_built_in():
    assert not inspect.isbuiltin(Hook(shutil.rmtree, pass_on))
    assert type(Hook(shutil.rmtree, pass_on)) not in (type(print), type([].append))


@pytest.mark.parametrize("name", ["shutil.rmtree", "uuid.uuid4", "time.strftime"])
def test_the_search_for_state_passes_a_hook(name):
    graph = ObjectGraph()
    graph.add("imported", Hook(pkgutil.resolve_name(name), pass_on))
    graph.walk()
    assert not graph.lost
