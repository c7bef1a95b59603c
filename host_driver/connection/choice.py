"""The transports that a host tries with an agent, and the settings of its device for each."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from host_driver.config import DriverConfig
from host_driver.connection.route import toward
from kvlane.base.settings.config import load_mapping
from kvlane.errors import ConfigError, VerbsError
from kvlane.transport.verbs.backends import options_type
from kvlane.transport.verbs.transports import (
    RDMA,
    ROCE,
    SHM,
    TCP,
    UDP,
    TransportOffer,
    binding_option,
    device_for,
    memory_domain,
    transport_of,
)


class TransportChoice(NamedTuple):
    """A session's transport, and why it has no better one."""

    name: str
    reason: str

    def __str__(self) -> str:
        return f"blocks go over {self.name} ({self.reason})"


def candidates(config: DriverConfig, offers: Sequence[TransportOffer]) -> list[TransportOffer]:
    """Return the transports to try, in their order, or raise ``ConfigError`` if there is none."""
    own = transport_of(config.verbs, config.device_options)
    by_name = {offer.name: offer for offer in offers}
    if own in ROCE and (alike := by_name.keys() & ROCE):
        traffic_class = by_name[min(alike)].traffic_class
        by_name.setdefault(own, TransportOffer(own, traffic_class=traffic_class))
    if binding_option(config.verbs, config.device_options):
        return [by_name.get(own, TransportOffer(own))]
    if config.device_options:  # a mistake must show even if another device is chosen
        load_mapping(options_type(config.verbs), config.device_options, "device.options")
    wanted = config.transport_names() or ((RDMA, TCP) if own == RDMA else tuple(by_name))
    if found := [by_name[name] for name in wanted if name in by_name]:
        return found
    served = ", ".join(offer.name for offer in offers) or "none that it knows"
    setting = "shared_directory" if SHM in wanted and config.tls_directory else "transports"
    raise ConfigError(
        f"this host takes {', '.join(wanted)}, and the agent serves {served}; change the host's "
        f"transports or verbs, or the agent's device.{setting}"
    )


def reason_for_first(config: DriverConfig, offers: Sequence[TransportOffer]) -> str:
    """Say why the first candidate is the first."""
    if option := binding_option(config.verbs, config.device_options):
        return f"the host sets {option}"
    if config.transports or config.verbs != "emulator":
        return f"the host sets {'transports' if config.transports else 'verbs'}"
    if len(offers) <= 1:
        return "the agent serves no other"
    return "the agent is on this machine" if offers[0].name == SHM else "the agent prefers it"


def device_config(config: DriverConfig, offer: TransportOffer, address: str) -> DriverConfig:
    """Return the settings for one transport; an error says why it cannot work here."""
    is_own = offer.name == transport_of(config.verbs, config.device_options)
    verbs, options = device_for(offer.name, config.verbs, config.device_options)
    if offer.traffic_class:
        options.setdefault("traffic_class", offer.traffic_class)
    if offer.name == SHM:
        if not is_own:
            _require_shared(offer)
        # Otherwise an agent that is stopped in mid-copy writes after a deadline.
        options.setdefault("revocable", True)
        if offer.socket:
            options.setdefault("directory", os.path.dirname(offer.socket))
    if offer.name == RDMA and (config.near or not is_own):
        options.setdefault("near", config.near or "cpu")
    data_path = "" if offer.name == TCP and not is_own else config.data_path
    config = replace(
        config, verbs=verbs, device_options=options, transports="", data_path=data_path
    )
    return toward(address, config) if offer.name == UDP else config


def has_folder_here(offer: TransportOffer) -> bool:
    """Return whether an agent offers shared memory through a folder, and on this machine."""
    theirs, ours = (each.partition("/")[0] for each in (offer.memory_domain, memory_domain()))
    return bool(offer.socket and theirs) and theirs == ours


def _require_shared(offer: TransportOffer) -> None:
    if offer.socket and not os.path.exists(offer.socket):
        folder = os.path.dirname(offer.socket)
        if os.path.isdir(folder) and not os.access(folder, os.X_OK, effective_ids=True):
            raise VerbsError(
                f"user {os.geteuid()} may not enter {folder}; give it the folder's group"
            )
        raise VerbsError(f"the agent's {folder} is not here; mount it at the same path")
    if not offer.socket and (not offer.memory_domain or offer.memory_domain != memory_domain()):
        raise VerbsError(
            "the agent has another machine, container or user; on one machine, set its "
            "device.shared_directory"
        )
