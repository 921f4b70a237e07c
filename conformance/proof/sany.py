"""A module as SANY (the parser in TLC's jar) reads it: its XML, turned into `syntax`."""

import subprocess
import tempfile
import xml.etree.ElementTree as ET
from pathlib import Path

from conformance.proof.syntax import Apply, Binder, Definition, Expr, Kind, Module, Place, Refused, Unread, Written
from conformance.tla import java, tlc

STANDARD = {"Naturals", "Integers", "FiniteSets", "Sequences", "TLC", "Reals", "Bags"}
TIMEOUT_S = 60.0


class ParseError(RuntimeError):
    """SANY does not accept the module; the text is SANY's."""


def read(module: Path) -> Module:
    """Parse the file `module`. Modules that it extends are looked for beside it, then in the specification.

    Raises:
        ParseError: SANY does not accept it.
        Refused: it has a construct that is not understood.
    """
    command = [java.java(), "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", str(java.jar())]
    folders = [word for folder in tlc.FOLDERS for word in ("-I", str(folder))]
    # SANY unpacks the standard modules under fixed names, so two runs must not share a temporary folder.
    with tempfile.TemporaryDirectory(prefix="sany-") as scratch:
        done = subprocess.run(
            [*command, f"-Djava.io.tmpdir={scratch}", "tla2sany.xml.XMLExporter", "-o", *folders, module.name],
            cwd=module.parent, capture_output=True, text=True, timeout=TIMEOUT_S, check=False,
        )  # fmt: skip
    if not done.stdout.startswith("<?xml"):
        raise ParseError(f"SANY does not accept {module.name}:\n{done.stdout}{done.stderr}")
    return _Reader(done.stdout).read()


class _Reader:
    """Reads one XML document; nodes refer to each other by UID."""

    def __init__(self, text: str) -> None:
        root = ET.fromstring(text)  # written by our own jar
        entries = root.findall("context/entry")
        self.nodes = {entry.findtext("UID", ""): next(c for c in entry if c.tag != "UID") for entry in entries}
        self.module = Module(root.findtext("RootModule", ""))

    def read(self) -> Module:
        for key, node in self.nodes.items():
            if node.tag == "OpDeclNode":
                self._declare(node, self._name(key))
            elif node.tag == "UserDefinedOpKind" and self._place(node).module not in STANDARD:
                parameters = _keys(node, "params/leibnizparam/FormalParamNodeRef")
                self.module.definitions[key] = Definition(parameters, self._body(node))
            elif node.tag == "ModuleNode":  # it lists the definitions of the top level, not those in a LET
                self.module.named |= {self._name(key): key for key in _keys(node, "UserDefinedOpKindRef")}
            elif node.tag == "AssumeNode":
                self.module.assumptions.append(self._body(node))
        return self.module

    def _declare(self, node: ET.Element, name: str) -> None:
        if node.findtext("arity", "0") != "0":
            raise Refused(self._place(node), f"constant operator {name}")
        (self.module.constants if node.findtext("kind") == "2" else self.module.variables).append(name)

    def _name(self, key: str) -> str:
        return self.nodes[key].findtext("uniquename", "")

    def _body(self, node: ET.Element) -> Expr:
        body = node.find("body")
        if body is None or len(body) == 0:
            raise Refused(self._place(node), f"{node.tag} without a body")
        return self._expr(body[0])

    def _place(self, node: ET.Element) -> Place:
        line, column = (int(node.findtext(f"location/{what}/begin", "0")) for what in ("line", "column"))
        return Place(node.findtext("location/filename", "?"), line, column)

    def _expr(self, node: ET.Element) -> Expr:
        place = self._place(node)
        match node.tag:
            case "NumeralNode":
                return Written(place, int(node.findtext("IntValue", "")))
            case "StringNode":
                return Written(place, node.findtext("StringValue", ""))
            case "LetInNode":
                return self._body(node)  # its definitions are entries like all others
            case "OpApplNode":
                return self._apply(node, place)
        return Unread(place, f"{node.tag} (@, an operator as an argument, a label, a proof, …)")

    def _apply(self, node: ET.Element, place: Place) -> Apply | Unread:
        (key,) = _keys(node, "operator/*")
        target, name = self.nodes[key], self._name(key)
        args = tuple(self._expr(arg) for arg in node.findall("operands/*"))
        bound = node.findall("boundSymbols/*")
        if any(b.tag != "bound" or b.find("tuple") is not None for b in bound):
            return Unread(place, "a bound name without a domain, or a tuple of names: write one name with its domain")
        binders = tuple(
            Binder(k, self._name(k), self._expr(b[-1])) for b in bound for k in _keys(b, "FormalParamNodeRef")
        )
        kind = self._kind(target)
        return Apply(place, kind, name, key, args, binders) if kind else Unread(place, f"{name}, a {target.tag}")

    def _kind(self, target: ET.Element) -> Kind | None:
        match target.tag:
            case "OpDeclNode":
                return "constant" if target.findtext("kind") == "2" else "variable"
            case "FormalParamNode":
                return "parameter"
            case "BuiltInKind":
                return "builtin"
            case "UserDefinedOpKind":
                return "builtin" if self._place(target).module in STANDARD else "defined"
        return None


def _keys(node: ET.Element, path: str) -> tuple[str, ...]:
    """The keys of the nodes that the references at a path name."""
    return tuple(ref.findtext("UID", "") for ref in node.findall(path))
