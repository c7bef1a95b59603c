"""The state behind a ``CMID``, with the queue pair that the ID has created."""

from __future__ import annotations

import errno

from emulator.cm.addresses import SocketAddress, device_of, source_towards
from emulator.cm.endpoint import ESTABLISH_FAILED, Endpoint, News
from emulator.cm.events import ConnectResponse, rdma_cm_event_type
from emulator.cm.terms import Offer, Terms, connected_attributes
from emulator.pyverbs._cm_news import ConnParam
from emulator.pyverbs._queue_pair import qp_attr_of
from emulator.pyverbs.base import verbs_errors
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError
from emulator.pyverbs.qp import ECE, QP, QPAttr
from emulator.roce.attributes import QpMask
from kvlane.transport.verbs.enums import QpState

_E = rdma_cm_event_type


class QpEndpoint(Endpoint):
    """An endpoint that moves its queue pair, and raises the errors of pyverbs."""

    error = PyverbsRDMAError
    qp: QP | None = None
    """None if the program manages its own."""

    def resolve(self, local: SocketAddress | None, remote: SocketAddress) -> News:
        """Choose the device and remember the peer's address; ``connect`` looks up its GID."""
        self.remote = remote
        if self.local is None:
            ip = source_towards(remote.ip, self.devices) if local is None else local.ip
            if ip is None or ip.version != remote.ip.version or not device_of(ip, self.devices):
                return News(_E.RDMA_CM_EVENT_ADDR_ERROR, self, status=-errno.ENODEV)
            self.bind(SocketAddress(ip, 0 if local is None else local.port), "")
        return News(_E.RDMA_CM_EVENT_ADDR_RESOLVED, self)

    def offer(self, param: ConnParam | None, failed: str) -> Offer:
        """Return the program's parameters, with the facts of the ID's queue pair."""
        if param is None and self.qp is None:
            raise PyverbsRDMAError(failed, errno.EINVAL)
        asked = param or ConnParam.largest()
        return Offer(
            asked.responder_resources,
            asked.initiator_depth,
            asked.flow_control,
            asked.retry_count,
            asked.rnr_retry_count,
            asked.srq if self.qp is None else self.qp.srq is not None,
            asked.qpn if self.qp is None else self.qp.qp_num,
            asked.private_data,
        )

    def establish(self) -> None:
        """Tell the peer that the program's own queue pair is ready."""
        if self.qp is not None:
            raise PyverbsRDMAError(ESTABLISH_FAILED, errno.EINVAL)
        super().establish()

    def remote_ece(self) -> ECE:
        """Return the peer's enhanced connection establishment options."""
        terms = self._require_terms("Failed to get remote ECE")
        return ECE(terms.vendor_id, terms.options)

    def qp_attr(self, state: int) -> tuple[QPAttr, int]:
        """Return ``attributes`` in the class of pyverbs."""
        attributes, mask = self.attributes(state)
        return qp_attr_of(attributes), mask

    def adopt(self, qp: QP) -> None:
        """Take over a new queue pair, and move it to INIT, or to RTS for datagrams."""
        states = [QpState.INIT]
        if self.is_datagram:
            states += [QpState.RTR, QpState.RTS]
        for state in states:
            qp.modify(*self.qp_attr(state))
        self.qp = qp

    def _answered(self, event: ConnectResponse) -> News:
        news = super()._answered(event)
        if self.qp is None:
            return news
        try:
            self._move_queue_pair(self._require_terms("Failed to Connect"))
            with verbs_errors("Failed to Connect"), self.service.manager() as manager:
                manager.establish(event.comm_id, self.service.now())
        except PyverbsRDMAError as error:
            with self.service.manager() as manager:
                manager.abandon(event.comm_id, self.service.now())
            return News(_E.RDMA_CM_EVENT_CONNECT_ERROR, self, status=-error.error_code)
        return News(_E.RDMA_CM_EVENT_ESTABLISHED, self, news.private_data)

    def _move_queue_pair(self, terms: Terms) -> None:
        if self.qp is not None:
            for state in (QpState.RTR, QpState.RTS):
                attributes, mask = connected_attributes(self.port, terms, state)
                self.qp.modify(qp_attr_of(attributes), mask)

    def _fail_queue_pair(self) -> None:
        if self.qp is not None and not self.is_datagram:
            self.qp.modify(QPAttr(qp_state=QpState.ERR), QpMask.STATE)
