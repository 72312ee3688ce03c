"""Prints Rust code that compiles only against a library with a release's whole public API.

    record_api.py COMMIT DOC_DIRECTORY > testdata/COMMIT/api.rs.in

DOC_DIRECTORY holds the release's rustdoc JSON (format 57, from Rust 1.95). This builds it:

    RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS="-Zunstable-options --output-format json \\
        --document-private-items --document-hidden-items" \\
        cargo doc --workspace --lib --no-deps --features sim
"""

import collections
import json
import pathlib
import re
import string
import sys

TYPES = ("struct", "enum", "trait", "type_alias")
# Users cannot name these traits, or Holdfast does not promise them.
IGNORED = re.compile(r"Structural|TrivialClone|Freeze|Unpin|UnwindSafe|Drop|clap|BorrowDecode")
# The public paths of foreign items that `foreign` cannot derive from their private ones.
FOREIGN = {
    "futures_core::BoxFuture": "futures_util::future::BoxFuture",
    "http_body::Body": "hyper::body::Body",
    "http_body_util::UnsyncBoxBody": "http_body_util::combinators::UnsyncBoxBody",
    "hyper::Incoming": "hyper::body::Incoming",
    "serde_core::Deserialize": "serde::Deserialize",
    "serde_core::Serialize": "serde::Serialize",
    "std::sync::AtomicBool": "std::sync::atomic::AtomicBool",
    "tokio::sync::Receiver": "tokio::sync::watch::Receiver",
}
PRELUDE = {
    "Box", "Clone", "Copy", "Default", "Eq", "Fn", "FnMut", "FnOnce", "From", "Future", "Into",
    "IntoIterator", "Iterator", "Option", "Ord", "PartialEq", "PartialOrd", "Send", "Sized",
    "String", "Sync", "Unpin", "Vec", "AsRef",
}  # fmt: skip


class Unnameable(Exception):
    """A public signature mentions a type that has no public path."""


class Item:
    def __init__(self, crate, number):
        self.crate, self.raw = crate, crate["index"][str(number)]
        ((self.kind, self.inner),) = self.raw["inner"].items()
        self.name, self.key = self.raw["name"], (crate["name"], number)
        self.is_public = self.raw["visibility"] == "public"
        self.is_open = "non_exhaustive" in self.raw["attrs"]

    def children(self, numbers):
        return [Item(self.crate, number) for number in numbers]


class Api:
    """Every public path of the root crate, across the crates that it re-exports."""

    def __init__(self, directory):
        self.definitions, self.paths = {}, collections.defaultdict(list)
        crates = {}
        for file in sorted(directory.glob("holdfast*.json")):
            crate = crates[file.stem] = {**json.loads(file.read_text()), "name": file.stem}
            for number, entry in crate["paths"].items():
                if entry["crate_id"] == 0 and number in crate["index"]:
                    self.definitions[*entry["path"], entry["kind"]] = Item(crate, int(number))
        self.items = {}
        self.walk(Item(crates["holdfast"], crates["holdfast"]["root"]), "h")
        for item in self.items.values():  # A re-export may rename it.
            item.name = self.path(item).rpartition("::")[2]
        names = collections.Counter(item.name for item in self.items.values())
        self.imported = {
            key
            for key, item in self.items.items()
            if item.kind in TYPES and names[item.name] == 1 and item.name not in PRELUDE
        }

    def find(self, crate, number):
        if str(number) in crate["index"] and crate["index"][str(number)]["crate_id"] == 0:
            return Item(crate, number)
        entry = crate["paths"][str(number)]
        return self.definitions.get((*entry["path"], entry["kind"]))

    def exports(self, module):
        for item in module.children(module.inner["items"]):
            if item.is_public and item.kind == "use":
                target = self.find(item.crate, item.inner["id"])
                if item.inner["is_glob"]:
                    yield from self.exports(target)
                else:
                    yield item.inner["name"], target or item  # a foreign item is only named
            elif item.is_public:
                yield item.name, item

    def walk(self, module, prefix):
        for name, item in self.exports(module):
            self.items[item.key] = item
            self.paths[item.key].append(f"{prefix}::{name}")
            if item.kind == "module":
                self.walk(item, f"{prefix}::{name}")

    def path(self, item):
        if item.key not in self.items:
            raise Unnameable(item.name)
        return min(self.paths[item.key], key=lambda path: (path.count(":"), path))

    def name(self, item):
        path = self.path(item)
        return path.rpartition("::")[2] if item.key in self.imported else path


class Printer:
    """Prints the types of one crate's JSON. `bound` replaces generic parameters and lifetimes."""

    def __init__(self, api, crate, bound=None, infers=False):
        self.api, self.crate, self.bound, self.infers = api, crate, bound or {}, infers

    def binding(self, bound, infers=False):
        return Printer(self.api, self.crate, self.bound | bound, infers)

    def lifetime(self, name):
        return self.bound.get(name or "'_", name or "'_")

    def type(self, node):
        ((kind, inner),) = node.items()
        match kind:
            case "resolved_path":
                try:
                    return self.path(inner)
                except Unnameable:
                    if self.infers:
                        return "_"
                    raise
            case "generic":
                return self.bound.get(inner, inner)
            case "primitive":
                return "!" if inner == "never" else inner
            case "tuple":
                return f"({self.types(inner)}{',' * (len(inner) == 1)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                target = self.type(inner["type"])
                if target.startswith(("dyn ", "impl ")) and "+" in target:
                    target = f"({target})"
                lifetime = f"{self.lifetime(inner['lifetime'])} ".removeprefix("'_ ")
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{target}"
            case "dyn_trait":
                parts = [self.trait(part) for part in inner["traits"]]
                parts += [self.lifetime(inner["lifetime"])] if inner["lifetime"] else []
                return "dyn " + " + ".join(parts)
            case "impl_trait":
                return "_" if self.infers else "impl " + self.bounds(inner)
            case "function_pointer":
                inputs = [node for _, node in inner["sig"]["inputs"]]
                return "fn" + self.call(inputs, inner["sig"]["output"])
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}"
        raise NotImplementedError(node)

    def types(self, nodes):
        return ", ".join(map(self.type, nodes))

    def call(self, inputs, output):
        own = self.binding({"'_": "'_"})
        return f"({own.types(inputs)})" + (f" -> {own.type(output)}" if output else "")

    def arguments(self, node):
        def argument(one):
            if "const" in one:
                return one["const"]["expr"]
            return self.type(one["type"]) if "type" in one else self.lifetime(one["lifetime"])

        def constraint(name, binding, **_):
            if "equality" in binding:
                return f"{name} = {self.type(binding['equality']['type'])}"
            return f"{name}: {self.bounds(binding['constraint'])}"

        angled = node["angle_bracketed"] if node else {"args": [], "constraints": []}
        return [*map(argument, angled["args"]), *(constraint(**c) for c in angled["constraints"])]

    def path(self, node):
        if node["args"] and "parenthesized" in node["args"]:
            return node["path"] + self.call(**node["args"]["parenthesized"])
        arguments, item = self.arguments(node["args"]), self.api.find(self.crate, node["id"])
        if item and item.kind == "type_alias" and item.key not in self.api.items:
            names = [one["name"] for one in item.inner["generics"]["params"]]
            alias = Printer(self.api, item.crate, dict(zip(names, arguments)), self.infers)
            return alias.type(item.inner["type"])
        name = (
            self.api.name(item) if item else foreign(self.crate["paths"][str(node["id"])]["path"])
        )
        return name + (f"<{', '.join(arguments)}>" if arguments else "")

    def trait(self, node):
        names = ", ".join(one["name"] for one in node["generic_params"])
        maybe = "?" * (node.get("modifier") == "maybe")
        return (f"for<{names}> " if names else "") + maybe + self.path(node["trait"])

    def bounds(self, nodes):
        return " + ".join(
            self.trait(one["trait_bound"])
            if "trait_bound" in one
            else self.lifetime(one["outlives"])
            for one in nodes
            if "use" not in one
        )

    def generics(self, *declarations, lifetimes=()):
        """The parameter list and the `where` clause."""
        lifetimes, others, clauses = list(lifetimes), [], []
        for declaration in declarations:
            for one in declaration["params"]:
                ((kind, inner),) = one["kind"].items()
                if kind == "lifetime":
                    lifetimes.append(one["name"])
                elif kind == "const":
                    others.append(f"const {one['name']}: {self.type(inner['type'])}")
                elif not inner["is_synthetic"]:
                    others.append(f"{one['name']}: {self.bounds(inner['bounds'])}".rstrip(": "))
            for one in declaration["where_predicates"]:
                if inner := one.get("bound_predicate"):
                    clauses.append(f"{self.type(inner['type'])}: {self.bounds(inner['bounds'])}")
        names = ", ".join(lifetimes + others)
        return f"<{names}>" if names else "", f" where {', '.join(clauses)}" if clauses else ""


def foreign(path):
    crate, name = re.sub("^(core|alloc)$", "std", path[0]), path[-1]
    if crate == "std" and (name in PRELUDE or path[1] == "result"):
        return name
    module = path[1:2] if crate in ("std", "tokio", "tokio_util") else []
    guess = "::".join([crate, *module, name])
    return FOREIGN.get(guess, guess)


def function(printer, item, path, *outer):
    """A function with the same signature that calls the released one."""
    signature, header = item.inner["sig"], item.inner["header"]
    inputs, output, lifetimes = signature["inputs"], signature["output"], []
    printers = [printer] * len(inputs)
    returned = printer
    if inputs and inputs[0][0] == "self" and "borrowed_ref" in inputs[0][1]:
        # Elision would tie the result to `self`.
        returned = printer.binding({"'_": inputs[0][1]["borrowed_ref"]["lifetime"] or "'s"})
        if "'s" in re.findall(r"'\w+", attempt(returned, output) or ""):
            printers[0], lifetimes = returned, ["'s"]
    parameters, arguments = [], []
    for letter, own, (_, node) in zip(string.ascii_lowercase, printers, inputs):
        text = attempt(own, node)
        parameters += [f"{letter}: {text}"] if text else []
        arguments.append(letter if text else "any()")
    names, where = printer.generics(*outer, item.inner["generics"], lifetimes=lifetimes)
    body, result = f"{path}({', '.join(arguments)})", attempt(returned, output)
    if header["is_async"]:
        is_generic = re.search(r"\b[A-Z]", names) or "impl " in "".join(parameters)
        body = f"{body}.await" if is_generic else f"send({body}).await"
    if header["is_unsafe"]:
        body = f"unsafe {{ {body} }}"
    if output and not result:
        body = f"let _: {printer.binding({}, infers=True).type(output)} = {body};"
    keyword = "const " * header["is_const"] + "async " * header["is_async"]
    arrow = f" -> {result}" if result else ""
    return f"{{ {keyword}fn f{names}({', '.join(parameters)}){arrow}{where} {{ {body} }} }}"


def attempt(printer, node):
    try:
        return printer.type(node) if node else None
    except Unnameable:
        return None


def arm(printer, owner, path):
    """A match arm that names and types the public fields, and no more than exist."""
    kind = owner.inner["kind"]
    shape = next(iter(kind.values())) if isinstance(kind, dict) else []
    fields = owner.children(shape["fields"] if isinstance(shape, dict) else shape)
    shown = [field for field in fields if field.is_public or owner.kind == "variant"]
    names = [f"f{field.name}" if field.name.isdigit() else field.name for field in shown]
    parts = [f"{name[1:]}: {name}" if re.fullmatch(r"f\d+", name) else name for name in names]
    parts += [".."] * (owner.is_open or len(shown) < len(fields))
    types = ", ".join(f"{name}: {printer.type(field.inner)}" for name, field in zip(names, shown))
    return f"{path} {{ {', '.join(parts)} }} => fields!({types}),"


def instance(api, item):
    """The type with arbitrary generic arguments, and a printer that substitutes them."""
    parameters = item.inner["generics"]["params"]
    bound = {one["name"]: "'static" if "lifetime" in one["kind"] else "u8" for one in parameters}
    text = api.name(item) + (f"<{', '.join(bound.values())}>" if bound else "")
    return text, Printer(api, item.crate, bound | {"Self": text}, infers=True)


def data_type(api, item):
    name, (own, printer) = api.name(item), instance(api, item)
    if item.kind == "struct":
        arms = [arm(printer, item, name)]
    else:
        variants = item.children(item.inner["variants"])
        arms = [arm(printer, one, f"{name}::{one.name}") for one in variants]
        arms += ["_ => {}"] * item.is_open
    if "{ .. }" not in arms[0] or item.kind == "enum":
        yield f"{{ fn f(a: &mut {own}) {{ match a {{ {' '.join(arms)} }} }} }}"
    traits = collections.defaultdict(list)
    for block in item.children(item.inner["impls"]):
        inner = block.inner
        if not inner["trait"]:
            yield from inherent(api, block, name)
        elif not inner["blanket_impl"] and not inner["is_negative"]:
            parameters = inner["generics"]["params"]
            bound = {one["name"]: "'static" for one in parameters if "lifetime" in one["kind"]}
            bound |= {"'_": "'static", "__Context": "()"}  # bincode's derive adds the latter
            types = [one for one in parameters if one["name"] not in bound]
            printer = Printer(api, item.crate, bound)
            try:
                trait, target = printer.path(inner["trait"]), printer.type(inner["for"])
                own = printer.binding({"Self": target})
                if inner["is_synthetic"] and types:
                    # Rustdoc omits the type's own bounds from the impl of an auto trait.
                    declared = {one["name"]: one for one in item.inner["generics"]["params"]}
                    types = [declared.get(one["name"], one) for one in types]
                generics = own.generics(inner["generics"] | {"params": types})
            except Unnameable:
                continue
            if not IGNORED.search(trait):
                traits[target, *generics].append(trait)
    for (target, parameters, where), names in traits.items():
        line = f"implements!({target}: {' + '.join(names)});"
        yield f"{{ fn f{parameters}(){where} {{ {line} }} }}" if parameters else line


def inherent(api, block, name):
    printer = Printer(api, block.crate)
    printer = printer.binding({"Self": printer.type(block.inner["for"])})
    for member in block.children(block.inner["items"]):
        path = f"{name}::{member.name}"
        if member.is_public and member.kind == "function":
            yield function(printer, member, path, block.inner["generics"])
        elif member.is_public:
            yield f"let _: {printer.binding({}, infers=True).type(member.inner['type'])} = {path};"


def trait(api, item):
    """Implements the trait twice: with only its required methods, and with all."""
    name, printer = api.name(item), Printer(api, item.crate)
    methods, bounds = item.children(item.inner["items"]), printer.bounds(item.inner["bounds"])
    if item.inner["is_dyn_compatible"]:
        yield f"let _: &dyn {name};"
    if any("generic" in one.inner["for"] for one in item.children(item.inner["implementations"])):
        yield f"{{ fn f<X: {bounds}>() {{ implements!(X: {name}); }} }}"
        return
    types = [one for one in methods if one.kind == "assoc_type"]
    methods = [one for one in methods if one not in types]
    lines, is_implementable = [(False, f"    type {one.name} = u8;") for one in types], True
    for method in methods:
        try:
            lines.append((method.inner["has_body"], stub(printer, method)))
        except Unnameable:  # Users can only call this method.
            is_implementable &= method.inner["has_body"]
    if len(lines) < len(types + methods):
        for method in methods:
            own = printer.binding({"Self": f"(dyn {name} + 'static)"})
            yield function(own, method, f"{name}::{method.name}")
    if not is_implementable:
        return
    required = [line for is_provided, line in lines if not is_provided]
    for chosen in [required] + [[line for _, line in lines]] * (len(required) < len(lines)):
        yield f"{{ struct Own<X>(X); impl<X> {name} for Own<X> where Self: {bounds} {{"
        yield from chosen
        yield "} }"


def stub(printer, method):
    signature, (names, where) = method.inner["sig"], printer.generics(method.inner["generics"])
    inputs = ", ".join(
        f"{'self' if parameter == 'self' else '_'}: {printer.type(node)}"
        for parameter, node in signature["inputs"]
    )
    arrow, body = (
        f" -> {printer.type(signature['output'])}" if signature["output"] else "",
        "loop {}",
    )
    if arrow.startswith(" -> impl Iterator"):
        arrow, body = f"{arrow} + use<{names[1:-1]}, X>", "std::iter::empty()"
    return f"    fn {method.name}{names}({inputs}){arrow}{where} {{ {body} }}"


def checks(api, item):
    match item.kind:
        case "struct" | "enum":
            yield from data_type(api, item)
        case "trait":
            yield from trait(api, item)
        case "function":
            yield function(Printer(api, item.crate), item, api.path(item))
        case "constant" | "static":
            text = Printer(api, item.crate, infers=True).type(item.inner["type"])
            yield f"let _: &{text} = &{api.path(item)};"
        case "type_alias":
            own, printer = instance(api, item)
            yield f"let _: Option<Box<{printer.type(item.inner['type'])}>> = None::<Box<{own}>>;"


def main(commit, directory):
    api = Api(pathlib.Path(directory))
    print(f"// Generated from commit {commit} by ../../record_api.py.\nuse holdfast as h;")
    uses, modules = collections.defaultdict(set), collections.defaultdict(list)
    for key, item in sorted(api.items.items(), key=lambda pair: api.path(pair[1])):
        for path in api.paths[key]:
            module, _, name = path.rpartition("::")
            is_imported = key in api.imported and path == api.path(item)
            uses[module].add(name if is_imported else f"{name} as _")
        modules[api.path(item).rpartition("::")[0]] += checks(api, item)
    for module, names in sorted(uses.items()):
        print(f"use {module}::{{{', '.join(sorted(names))}}};")
    for module, lines in sorted(modules.items()):
        if lines:
            print(f"fn {module.replace('::', '_')}() {{", *lines, sep="\n    ", end="\n}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
