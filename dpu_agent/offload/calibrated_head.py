"""The head of a calibrated frame's body, which ``calibrated.py`` describes."""

import struct

from kvlane.codecs.calibrated.layout import NUMBERS
from kvlane.codecs.calibrated.tables import ID_BYTES

HEAD = struct.Struct(f"<{ID_BYTES}sB?2xI{NUMBERS}I")
HEAD_BYTES = HEAD.size
