//! `evenkeel deploy` on machines with their own network, systemd and sshd.
//!
//! The tests need root and those programs, so they run only with `--include-ignored`.

mod jobs;
mod ordinary_machines;
mod site;
mod starting_over;
mod upgrading;
