"""The head of a calibrated frame's body, which ``calibrated.py`` describes."""

import struct

from dpu_agent.offload.calibration.tables import ID_BYTES
from kvlane.codecs.cache_layout import NUMBERS

HEAD = struct.Struct(f"<{ID_BYTES}sB?2xI{NUMBERS}I")
HEAD_BYTES = HEAD.size
