"""Signatures and types as users see them: with public names only, and formatted by one rule."""

import re
from collections.abc import Container, Iterator
from pkgutil import resolve_name
from typing import Final

import griffe
from griffe import ParameterKind

from generator.markdown import WIDTH

MIB: Final = 2**20
DECORATORS: Final = ("classmethod", "staticmethod", "contextmanager", "asynccontextmanager")
"""The decorators that change how a function is called."""


class Signatures:
    """Write signatures, with the definition in place of each private type alias or constant."""

    def __init__(self, package: griffe.Module, public: Container[str]) -> None:
        self._modules = package.modules_collection
        self._public = public

    def of_function(self, function: griffe.Function) -> str:
        """The signature of a function or a method, or that of each overload."""
        decorators = [x.callable_path.rpartition(".")[2] for x in function.decorators]
        start = "".join(f"@{name}\n" for name in decorators if name in DECORATORS)
        start += f"{'async def' if 'async' in function.labels else 'def'} {function.name}"
        return "\n\n".join(
            self._format(start, variant, f" -> {self.expression(variant.returns)}")
            for variant in function.overloads or [function]
        )

    def of_constructor(self, name: str, init: griffe.Function) -> str:
        """The call that creates an instance of a class."""
        return self._format(name, init, "")

    def of_definition(self, attribute: griffe.Attribute) -> str:
        """The definition of a public constant or type alias."""
        value = self.expression(attribute.value)
        if len(f"{attribute.name} = {value}") > WIDTH:
            value = "(\n    " + value.replace(" | ", "\n    | ") + "\n)"
        return f"{attribute.name} = {value}"

    def type_of(self, attribute: griffe.Attribute) -> str:
        """The annotation of an attribute, or that of the argument that it stores, or nothing."""
        annotation = attribute.annotation
        init = attribute.parent.members.get("__init__")
        if annotation is None and init and str(attribute.value) in init.parameters:
            annotation = init.parameters[str(attribute.value)].annotation
        return self.expression(annotation) if annotation else ""

    def expression(self, expression: griffe.Expr | str) -> str:
        """A type or a default value."""
        if isinstance(expression, str):
            return re.sub(r"""^'([^"]*)'$""", r'"\1"', expression)
        if isinstance(expression, griffe.ExprName):
            return self._name(expression)
        return "".join(map(self.expression, expression.iterate(flat=False)))

    def _name(self, name: griffe.ExprName) -> str:
        path = name.canonical_path
        is_type_parameter = "[" in path
        if name.name in self._public or is_type_parameter or not path.startswith("crdtpubsub."):
            return name.name
        target = self._modules[path]
        if target.is_function:
            return "..."
        if target.is_class:  # users know `Reader` only as an `AsyncIterator[Entry]`
            generic = [base for base in target.bases if isinstance(base, griffe.ExprSubscript)]
            return self.expression(generic[0]) if generic else name.name
        if not target.parent.is_module:
            return name.name
        if name.name.isupper():
            return self.expression(constant(resolve_name(path)))
        return self.expression(target.value)

    def _format(self, start: str, function: griffe.Function, end: str) -> str:
        parameters = [*self._parameters(function)]
        one_line = f"{start}({', '.join(parameters)}){end}"
        if len(one_line.splitlines()[-1]) <= WIDTH:
            return one_line
        return "\n".join([f"{start}(", *(f"    {text}," for text in parameters), f"){end}"])

    def _parameters(self, function: griffe.Function) -> Iterator[str]:
        shown = [x for x in function.parameters if x.name not in {"self", "cls"}]
        previous = None
        for parameter in shown:
            kind = parameter.kind
            if previous is ParameterKind.positional_only and kind is not previous:
                yield "/"
            follows_star = previous in {ParameterKind.keyword_only, ParameterKind.var_positional}
            if kind is ParameterKind.keyword_only and not follows_star:
                yield "*"
            yield self._parameter(parameter)
            previous = kind
        if previous is ParameterKind.positional_only:
            yield "/"

    def _parameter(self, parameter: griffe.Parameter) -> str:
        text = f"{parameter.name.lstrip('_')}: {self.expression(parameter.annotation)}"
        if parameter.kind is ParameterKind.var_positional:
            return f"*{text}"
        if parameter.kind is ParameterKind.var_keyword:
            return f"**{text}"
        if parameter.default is None:
            return text
        return f"{text} = {self.expression(parameter.default)}"


def constant(value: object) -> str:
    """The value of a constant, with whole mebibytes as a product."""
    if isinstance(value, int) and value >= MIB and value % MIB == 0:
        return "2**20" if value == MIB else f"{value // MIB} * 2**20"
    return repr(value)
