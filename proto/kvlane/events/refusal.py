"""The refusal of a subscriber: ZMTP's greeting, and its command ERROR (ZeroMQ RFC 23)."""

_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(52, b"\0")
_COMMAND, _ERROR = b"\x04", b"\x05ERROR"
_MOST_REASON_BYTES = 255 - len(_ERROR) - 1


def encode_refusal(reason: str) -> bytes:
    """Return all bytes that a refused subscriber gets."""
    text = reason.encode()[:_MOST_REASON_BYTES]
    body = _ERROR + bytes([len(text)]) + text
    return _GREETING + _COMMAND + bytes([len(body)]) + body


def decode_refusal(received: bytes) -> str:
    """Return the reason in a publisher's first bytes, or nothing if they are no refusal."""
    body = received[len(_GREETING) + 2 :]
    return body[len(_ERROR) + 1 :].decode(errors="replace") if body.startswith(_ERROR) else ""
