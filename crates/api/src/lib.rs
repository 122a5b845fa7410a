//! The types of the HTTP API, declared once for the gateway, the controller and the CLI.
