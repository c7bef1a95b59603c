"""Entry points of the backend ``verbs: ibverbs``, which never imports pyverbs."""

from __future__ import annotations

from functools import partial

from kvlane.transport.hardware import backend
from kvlane.transport.hardware.binding import load_library

options_type = backend.options_type
open_device = partial(backend.open_device, load=load_library)
open_listener = partial(backend.open_listener, load=load_library)
open_ports = partial(backend.open_ports, load=load_library)
ranked_options = partial(backend.ranked_options, load=load_library)
