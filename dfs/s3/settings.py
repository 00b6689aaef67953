"""The validated options of an S3 gateway."""

import re
from dataclasses import dataclass

from dfs.errors import ConfigError
from dfs.gateway.settings import ListenSettings


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewaySettings(ListenSettings):
    """Adds the region that buckets report. Unsafe or invalid values raise `ConfigError`."""

    region: str

    def __post_init__(self) -> None:
        ListenSettings.__post_init__(self)  # A dataclass with slots cannot use `super()`.
        if not re.fullmatch("[A-Za-z0-9-]{1,63}", self.region):
            raise ConfigError(
                f"--region {self.region!r} is invalid: use letters, digits and dashes"
            )
