"""Protection domains."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from emulator.injection.plan import Verb
from emulator.pyverbs._structure import read_only
from emulator.pyverbs.base import Dependents, Parent, PyverbsCM, PyverbsObject
from emulator.pyverbs.device import Context
from emulator.pyverbs.libibverbs_enums import ibv_parent_domain_init_attr_mask
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError, PyverbsUserError

if TYPE_CHECKING:
    from emulator.pyverbs.wr import SGE

_SHARED_KIND = "pd"
_MAX_ADVICE = 2
_KNOWN_ADVICE_FLAGS = 1


class PD(Parent):
    """A protection domain; ``number`` identifies it in the transport engine."""

    _kind: ClassVar[str] = "pd"
    _open: bool = False
    _closing_order: tuple[str, ...] = (
        *("parent_domain", "qp", "wq", "ah"),
        *("mkey", "dek", "mw", "mr", "srq"),
    )
    handle: int = read_only("number", "The handle by which another context imports the domain.")
    pd: int = read_only("number", "A stand-in for the address of the C structure.")

    def __init__(self, creator: Any, *, handle: int | None = None) -> None:
        """Allocate a domain in a context, share a CM ID's domain, or import one by ``handle``."""
        self._is_imported = handle is not None
        if isinstance(creator, Context):
            self.ctx = creator
            self.number = self._allocate(handle)
        elif hasattr(creator, "pd_number"):
            self.ctx = creator.ctx
            self.number = int(creator.pd_number)
            creator.pd = self
        else:
            raise PyverbsUserError(f"Cannot create PD from {type(creator)}")
        self._dependents = Dependents(*self._closing_order)
        self._open = True
        self.ctx.add_ref(self)

    def _allocate(self, handle: int | None) -> int:
        port = self.ctx.port
        if handle is None:
            self.ctx.admit(Verb.ALLOC_PD, "Failed to allocate PD")
            number = port.new_pd()
            port.shared[_SHARED_KIND, number] = number
            return number
        if (_SHARED_KIND, handle) not in port.shared:
            raise PyverbsRDMAError("Failed to import PD", errno.ENOENT)
        return handle

    def remove_ref(self, obj: PyverbsCM) -> None:
        """Forget an object that has moved to another domain."""
        self._dependents.remove(obj)

    def advise_mr(self, advise: int, flags: int, sg_list: Sequence[SGE]) -> int:
        """Check the advice and ignore it: emulated regions need no paging in."""
        known = 0 <= advise <= _MAX_ADVICE and not flags & ~_KNOWN_ADVICE_FLAGS
        if not known or not sg_list:
            raise PyverbsRDMAError("Failed to advise MR", errno.EINVAL)
        return 0

    def unimport(self) -> None:
        """Release an imported domain; its owner keeps it."""
        self.close()

    def close(self) -> None:
        """Close the domain's objects; an imported domain stays valid for its owner."""
        if self._open:
            self._dependents.close()
            self.ctx.removal.refuse_destruction("Failed to dealloc PD")
            self._open = False
            if not self._is_imported:
                self.ctx.port.shared.pop((_SHARED_KIND, self.number), None)


class ParentDomainContext(PyverbsObject):
    """A program's own allocator for the memory of queues.

    ``alloc_func(pd, context, size, alignment, resource_type)`` returns an address and
    ``free_func(pd, context, address, resource_type)`` takes it back.
    """

    def __init__(
        self,
        pd: PD,
        alloc_func: Callable[..., int],
        free_func: Callable[..., object],
        user_data: Any = None,
    ) -> None:
        self.pd = pd
        self.p_alloc = alloc_func
        self.p_free = free_func
        self.user_data = user_data


@dataclass(eq=False, repr=False)
class ParentDomainInitAttr(PyverbsObject):
    """Attributes for creating a parent domain."""

    pd: PD
    pd_context: ParentDomainContext | None = None

    @property
    def comp_mask(self) -> int:
        """Which attributes are given."""
        if self.pd_context is None:
            return 0
        mask = ibv_parent_domain_init_attr_mask
        return int(
            mask.IBV_PARENT_DOMAIN_INIT_ATTR_PD_CONTEXT
            | mask.IBV_PARENT_DOMAIN_INIT_ATTR_ALLOCATORS
        )


class ParentDomain(PD):
    """A protection domain with custom allocators.

    The emulated device never calls the allocators, because it shares no queues with hardware.
    """

    _kind: ClassVar[str] = "parent_domain"
    _closing_order = ("cq", *PD._closing_order)

    def __init__(self, context: Context, attr: ParentDomainInitAttr) -> None:
        self.protection_domain = attr.pd
        self.pd_context = attr.pd_context
        super().__init__(context, handle=attr.pd.number)
        attr.pd.add_ref(self)
