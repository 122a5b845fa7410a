"""One module for each part of the contract."""

from . import (
    busy_clients,
    calls,
    closing,
    credentials,
    elections,
    gateways,
    large_writes,
    locks,
    pools,
    records,
    reverse_proxies,
    sessions,
    settings,
    silence,
    slow_links,
    watches,
)

__all__ = [
    "busy_clients",
    "calls",
    "closing",
    "credentials",
    "elections",
    "gateways",
    "large_writes",
    "locks",
    "pools",
    "records",
    "reverse_proxies",
    "sessions",
    "settings",
    "silence",
    "slow_links",
    "watches",
]
