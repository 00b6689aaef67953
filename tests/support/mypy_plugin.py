"""Two rules for mypy that annotations cannot express. `tests/unit/test_typing.py` shows both.

`message-fields`: a message or journal entry with three or more fields is built with keywords, apart
from its first field. Otherwise two fields of one type could be swapped. A `NamedTuple` cannot
declare keyword-only fields, and programs of earlier releases may pass them by position.

`unknown-key`: a constant key in `get` or `in` must be a key of the `TypedDict`. A plain mapping that
is named `params` or `*_params` holds volume parameters whose values are unchecked, and has the keys
of `VolumeParams`.
"""

from functools import partial

from mypy.build import PRI_MED
from mypy.errorcodes import ErrorCode
from mypy.nodes import CallExpr, ComparisonExpr, IndexExpr, MemberExpr, TypeInfo
from mypy.plugin import Plugin
from mypy.plugins.default import DefaultPlugin
from mypy.typeops import try_getting_str_literals
from mypy.types import TypedDictType, flatten_nested_unions, get_proper_types

MESSAGE_FIELDS = ErrorCode("message-fields", "Require keywords for the fields of messages", "dfs")
UNKNOWN_KEY = ErrorCode("unknown-key", "Require declared keys in `get` and `in`", "dfs")

MESSAGE_MODULES = ("dfs.wire.", "dfs.volume.records.")
NO_MESSAGES = ("dfs.wire.arguments.", "dfs.wire.catalogue.")
MIN_FIELDS = 3
PARAMS_MODULE = "dfs.volume.records.params"
OTHER_PARAMS = ("click.", "starlette.")  # These libraries use the word for their own mappings.
KEYED_METHODS = (".get", ".pop", ".setdefault", ".__contains__", ".__getitem__", ".__setitem__")


def last_name(expression):
    """`b` for the expressions `b` and `a.b`, and otherwise ""."""
    return getattr(expression, "name", "")


def check_message(ctx):
    call = ctx.context
    if isinstance(call, CallExpr) and len(ctx.callee_arg_names) >= MIN_FIELDS:
        if sum(kind.is_positional(star=True) for kind in call.arg_kinds) > 1:
            ctx.api.fail("Pass all fields but the first by keyword", call, code=MESSAGE_FIELDS)
        passed = zip(ctx.callee_arg_names, ctx.args, strict=True)
        sources = {field: last_name(values[0]) for field, values in passed if values}
        for field, source in sources.items():
            if field < source and sources.get(source) == field:
                ctx.api.fail(f'"{field}" and "{source}" are swapped', call, code=MESSAGE_FIELDS)
    return ctx.default_return_type


def mapping_in(expression):
    """`m` in the expressions `m.get(key)`, `m[key]` and `key in m`."""
    if isinstance(expression, CallExpr) and isinstance(expression.callee, MemberExpr):
        return expression.callee.expr
    if isinstance(expression, IndexExpr):
        return expression.base
    return expression.operands[-1] if isinstance(expression, ComparisonExpr) else None


def holds_volume_params(ctx):
    mapping = mapping_in(ctx.context)
    if last_name(mapping).rpartition("_")[2] != "params":
        return False
    if not isinstance(mapping, MemberExpr):
        return True
    return not str(ctx.api.get_expression_type(mapping.expr)).startswith(OTHER_PARAMS)


def refuse_key(ctx, text):
    """Report an error even inside `in`, where mypy would discard it and try iteration instead."""
    watchers = ctx.api.msg.errors._watchers
    suspended = watchers.copy()
    watchers.clear()
    ctx.api.fail(text, ctx.context, code=UNKNOWN_KEY)
    watchers.extend(suspended)


def typed_keys(ctx):
    """The keys of a `TypedDict`, or of all members of a union, which mypy checks one by one."""
    mapping = mapping_in(ctx.context)
    whole = ctx.type if mapping is None else ctx.api.get_expression_type(mapping)
    members = get_proper_types(flatten_nested_unions([ctx.type, whole]))
    return {key for each in members if isinstance(each, TypedDictType) for key in each.items}


class DfsPlugin(Plugin):
    def __init__(self, options):
        super().__init__(options)
        self._default = DefaultPlugin(options)

    def get_additional_deps(self, file):
        """Check a module after `VolumeParams`, and again when that changes."""
        is_below = file.fullname.startswith(("dfs.base.", "dfs.system.", PARAMS_MODULE))
        if is_below or not file.fullname.startswith("dfs.") or not file.defs:
            return []
        with open(file.path, "rb") as source:
            return [(PRI_MED, PARAMS_MODULE, -1)] if b"params" in source.read() else []

    def get_function_hook(self, fullname):
        if not fullname.startswith(MESSAGE_MODULES) or fullname.startswith(NO_MESSAGES):
            return None
        symbol = self.lookup_fully_qualified(fullname)
        is_message = symbol and isinstance(symbol.node, TypeInfo) and symbol.node.is_named_tuple
        return check_message if is_message else None

    def get_method_hook(self, fullname):
        if not fullname.endswith(KEYED_METHODS):
            return None
        # mypy calls only one hook, and its own gives `get` the type of the key's value.
        return partial(self._check_key, self._default.get_method_hook(fullname))

    def _check_key(self, default_hook, ctx):
        declared = self._declared_keys(ctx)
        if declared is not None and ctx.args and ctx.args[0]:
            key = ctx.args[0][0]
            texts = try_getting_str_literals(key, ctx.arg_types[0][0])
            if texts is None and last_name(key).isupper():
                refuse_key(ctx, f"Declare the key {key.name} as Final")
            for text in texts or ():
                if text not in declared:
                    refuse_key(ctx, f'The key "{text}" is not declared')
        return default_hook(ctx) if default_hook else ctx.default_return_type

    def _declared_keys(self, ctx):
        if isinstance(ctx.type, TypedDictType):
            return typed_keys(ctx)
        if not holds_volume_params(ctx):
            return None
        symbol = self.lookup_fully_qualified(f"{PARAMS_MODULE}.VolumeParams")
        is_product = ctx.api.tree.fullname.startswith("dfs.")
        return symbol.node.typeddict_type.items if is_product else None


def plugin(_version):
    return DfsPlugin
