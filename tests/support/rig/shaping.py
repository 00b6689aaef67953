"""The `tc` commands that limit the rate at which a network device sends."""

QUEUE_SECONDS = 0.01
BURST_SECONDS = 0.006
MIN_BURST_BYTES = 16_000
UNLIMITED = "htb rate 100gbit burst 10m cburst 10m quantum 65536"


def shape(device, mbit, mbit_by_source):
    """Replace the limits of a device: one for all packets or None, and one for each source address."""
    yield f"qdisc replace dev {device} root handle 9: pfifo"  # only an existing one can be deleted
    yield f"qdisc delete dev {device} root"
    parent = "root"
    if mbit:
        yield f"qdisc add dev {device} root handle 1: {_token_bucket(mbit)}"
        parent = "parent 1:1"
    if not mbit_by_source:
        return
    # The classes only sort the packets. Unlike HTB, a token bucket splits large batches of them.
    yield f"qdisc add dev {device} {parent} handle 2: htb default 1"
    yield f"class add dev {device} parent 2: classid 2:1 {UNLIMITED}"
    if mbit:
        yield f"qdisc add dev {device} parent 2:1 {_token_bucket(mbit)}"
    for number, (source, rate) in enumerate(mbit_by_source.items(), 2):
        match = f"protocol ip u32 match ip src {source}"
        yield f"class add dev {device} parent 2: classid 2:{number} {UNLIMITED}"
        yield f"qdisc add dev {device} parent 2:{number} {_token_bucket(rate)}"
        yield f"filter add dev {device} parent 2: {match} flowid 2:{number}"


def _token_bucket(mbit):
    burst = max(MIN_BURST_BYTES, int(mbit * 1e6 / 8 * BURST_SECONDS))
    return f"tbf rate {mbit}mbit burst {burst} latency {QUEUE_SECONDS}s"
