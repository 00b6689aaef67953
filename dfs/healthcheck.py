"""The program behind Docker's HEALTHCHECK.

It requests `/healthz` at the `--metrics` address on the container's command line. A container
without that option, such as one that runs a single command, is always healthy.
"""

import http.client
import re
import sys
from pathlib import Path

COMMAND_LINE = Path("/proc/1/cmdline")  # of the container's first process
TIMEOUT = 5.0  # seconds
_ANY = {"": "127.0.0.1", "*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - asked, not bound


def healthy(command_line: str) -> tuple[bool, str]:
    """Return the health of the program with this command line, and its status text."""
    found = re.findall(r"(?<!\S)--metrics[ =](\S+)", command_line)
    if not found:
        return True, "the daemon was started without --metrics, so it has no health endpoint"
    host, _, port = found[-1].rpartition(":")
    connection = http.client.HTTPConnection(f"{_ANY.get(host, host)}:{port}", timeout=TIMEOUT)
    try:
        connection.request("GET", "/healthz")
        answer = connection.getresponse()
        return answer.status == http.client.OK, answer.read().decode(errors="replace").strip()
    except (OSError, http.client.HTTPException) as e:
        return False, f"no answer at {found[-1]}: {e!r}"
    finally:
        connection.close()


if __name__ == "__main__":
    good, words = healthy(COMMAND_LINE.read_text().replace("\0", " "))
    sys.stdout.write(f"{words}\n")
    sys.exit(0 if good else 1)
