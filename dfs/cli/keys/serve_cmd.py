"""`dfs kv serve`, the key-value gateway."""

from typing import Unpack

import click

from dfs.cli.common.invocation import chosen_zone, cluster_file, cluster_option
from dfs.cli.servers.gateway_options import (
    ListenOptions,
    gateway_options,
    run_gateway,
    settings_fields,
)


@click.command()
@cluster_option
@gateway_options(9010, "refused requests", "503")
def serve(cluster_path: str | None, **options: Unpack[ListenOptions]) -> None:
    """Serve the key-value store over HTTP.

    Clients send a key from `dfs user key add` as Basic authentication, and get the grants of its
    user. /v1/openapi.json and docs/kv-http.md describe the API. The command runs until it is
    interrupted, and then lets running requests finish. It needs operator access.

    \b
    Examples:
      dfs kv serve
      dfs kv serve --listen 0.0.0.0:9010 --tls-cert cert.pem --tls-key key.pem
    """
    from dfs.gateway.settings import ListenSettings
    from dfs.kvgateway.server import serving

    settings = ListenSettings(**settings_fields(**options))
    run_gateway(
        "The key-value gateway", serving(cluster_file(cluster_path), settings, chosen_zone())
    )
