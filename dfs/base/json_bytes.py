"""Bytes in JSON: text if they are UTF-8, and otherwise {"hex": ...}."""


def to_json(data: bytes) -> str | dict[str, str]:
    """Bytes as text, or as {"hex": ...}."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"hex": data.hex()}


def from_json(value: object) -> bytes:
    """The reverse of `to_json`. Raises `ValueError`."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, dict) and isinstance(value.get("hex"), str):
        return bytes.fromhex(value["hex"])
    raise ValueError(f'{value!r:.60} is neither text nor {{"hex": ...}}')
