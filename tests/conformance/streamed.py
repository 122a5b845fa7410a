"""The few parts of the shared stream's messages that the proxy reads and writes."""

PREFIX_BYTES = 5


def varint(number):
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def encode(number, value):
    """A field that is a number or has a length."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def fields(message):
    """Yields the number and the value of each field."""
    at = 0

    def read_varint():
        nonlocal at
        number = shift = 0
        while True:
            byte, at = message[at], at + 1
            number, shift = number | (byte & 0x7F) << shift, shift + 7
            if byte < 0x80:
                return number

    while at < len(message):
        key = read_varint()
        # A fixed64, a varint, or a length.
        value = 8 if key & 7 == 1 else read_varint()
        if key & 7:
            value, at = message[at : at + value], at + value
        yield key >> 3, value


def tagged(message):
    """The requests or responses of a message, each with its tag."""
    return [(dict(fields(part)).get(1, 0), part) for number, part in fields(message) if number == 1]


def window(message):
    return dict(fields(message)).get(2, 0)


def responses(parts, window):
    """A message of the gateway, with gRPC's prefix."""
    message = b"".join(encode(1, part) for part in parts) + encode(2, window)
    return b"\0" + len(message).to_bytes(4, "big") + message


def overloaded(tag):
    """A refusal for lack of capacity, with a delay of one second."""
    error = encode(1, 8) + encode(2, b"the gateway is at its limit") + encode(3, b"TOO_MANY_IN_FLIGHT") + encode(5, 1000)
    return encode(1, tag) + encode(3, error)


class Messages:
    """Finds the messages in a stream's bytes."""

    def __init__(self, bytes_max=float("inf")):
        self._bytes_max, self._buffer, self._passing = bytes_max, b"", 0

    def feed(self, data):
        """Yields (message, None), or (None, bytes) for a part of a longer one, which flow control lets nobody hold back."""
        self._buffer += data
        while self._buffer:
            if self._passing:
                part, self._buffer = self._buffer[: self._passing], self._buffer[self._passing :]
                self._passing -= len(part)
                yield None, part
                continue
            if len(self._buffer) < PREFIX_BYTES:
                return
            length = PREFIX_BYTES + int.from_bytes(self._buffer[1:PREFIX_BYTES], "big")
            if length > self._bytes_max:
                self._passing = length
            elif len(self._buffer) < length:
                return
            else:
                message, self._buffer = self._buffer[PREFIX_BYTES:length], self._buffer[length:]
                yield message, None

    def is_between_messages(self):
        return not self._passing
