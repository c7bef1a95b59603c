"""Named tuples that kernels pass as one pointer.

numba passes each word of a tuple as an argument, and counts a reference for each array in it. A
lane's state has 188 words with 18 arrays, and nearly each kernel of the serving loop takes it.
"""

from __future__ import annotations

from typing import Any

from numba import types
from numba.core import cgutils
from numba.core.datamodel import models
from numba.core.imputils import lower_getattr_generic
from numba.core.typing.templates import AttributeTemplate, infer_getattr
from numba.extending import NativeValue, lower_cast, register_model, unbox

_classes: set[type] = set()


def by_reference[T: type](named_tuple: T) -> T:
    """Mark a named tuple whose fields kernels only read by name.

    Its arrays are borrowed: the caller keeps the tuple alive, and no entry returns one of them.
    """
    _classes.add(named_tuple)
    return named_tuple


def is_by_reference(named_tuple: type) -> bool:
    """True for a class that ``by_reference`` has marked."""
    return named_tuple in _classes


class Reference(types.Type):
    """numba's type for the address of a named tuple."""

    def __init__(self, whole: Any) -> None:
        self.whole = whole
        super().__init__(f"{whole.instance_class.__name__}Reference{whole._code}")


def as_passed(kind: Any) -> Any:
    """The type that a kernel receives for an argument of type ``kind``."""
    if isinstance(kind, types.BaseNamedTuple) and is_by_reference(kind.instance_class):
        return Reference(kind)
    return kind


class _Pointer(models.PrimitiveModel):
    def __init__(self, manager: Any, kind: Reference) -> None:
        super().__init__(manager, kind, manager[kind.whole].get_value_type().as_pointer())


class _FieldTypes(AttributeTemplate):
    key = Reference

    def generic_resolve(self, kind: Reference, name: str) -> Any:
        return as_passed(dict(zip(kind.whole.fields, kind.whole, strict=True)).get(name))


def _load_field(context: Any, builder: Any, kind: Reference, pointer: Any, name: str) -> Any:
    index = kind.whole.fields.index(name)
    member = as_passed(kind.whole[index])
    address = cgutils.gep_inbounds(builder, pointer, 0, index)
    if isinstance(member, Reference):
        return address
    return _borrowed(context, builder, member, builder.load(address))


def _borrowed(context: Any, builder: Any, kind: Any, value: Any) -> Any:
    """A value whose arrays have no owner, so that nothing counts references to them."""
    if isinstance(kind, types.Array):
        owner = context.data_model_manager[kind].get_field_position("meminfo")
        return builder.insert_value(value, value.type.elements[owner](None), owner)
    if context.data_model_manager[kind].contains_nrt_meminfo():
        for index, member in enumerate(kind):
            item = _borrowed(context, builder, member, builder.extract_value(value, index))
            value = builder.insert_value(value, item, index)
    return value


def _copy_to_stack(_context: Any, builder: Any, _from: Any, _to: Any, value: Any) -> Any:
    return cgutils.alloca_once_value(builder, value)


def _from_python(kind: Reference, given: Any, call: Any) -> Any:
    """Copy an entry's argument to the stack. Python holds the tuple until the entry returns."""
    pointer = cgutils.alloca_once(call.builder, call.context.get_value_type(kind.whole))
    return NativeValue(pointer, is_error=_fill(pointer, kind.whole, given, call))


def _fill(address: Any, kind: Any, given: Any, call: Any) -> Any:
    """Store a Python object at an address, and return the bit that tells a failure."""
    builder = call.builder
    if isinstance(kind, types.Array):
        form = cgutils.ir.FunctionType(cgutils.int32_t, [given.type, cgutils.voidptr_t])
        adapt = cgutils.get_or_insert_function(builder.module, form, "numba_adapt_ndarray")
        status = builder.call(adapt, [given, builder.bitcast(address, cgutils.voidptr_t)])
        return cgutils.is_not_null(builder, status)
    if not isinstance(kind, types.BaseTuple):
        assert isinstance(kind, types.Number | types.Boolean), f"{kind} cannot be borrowed"
        number = call.unbox(kind, given)
        builder.store(number.value, address)
        return number.is_error
    has_failed = cgutils.false_bit
    for index, member in enumerate(kind):
        place = cgutils.gep_inbounds(builder, address, 0, index)
        item = call.pyapi.tuple_getitem(given, index)
        has_failed = builder.or_(has_failed, _fill(place, member, item, call))
    return has_failed


register_model(Reference)(_Pointer)
infer_getattr(_FieldTypes)
lower_getattr_generic(Reference)(_load_field)
lower_cast(types.BaseNamedTuple, Reference)(_copy_to_stack)
unbox(Reference)(_from_python)
